//! [`Tokens`] splits HTML or XHTML into text and tags, and leaves out comments, scripts and styles.
//!
//! Invariants: time is proportional to the input's length; if the rest of the input is left out, the cause is kept.

use encoding_rs::WINDOWS_1252;

/// Elements whose content is skipped up to the end tag, because it is not shown and can contain anything.
const RAW: &str = "script style iframe noembed noframes";
/// The entities for U+00A0 to U+00FF, in order.
const LATIN: &str = "nbsp iexcl cent pound curren yen brvbar sect uml copy ordf laquo not shy reg macr deg plusmn sup2 \
    sup3 acute micro para middot cedil sup1 ordm raquo frac14 frac12 frac34 iquest Agrave Aacute Acirc Atilde Auml \
    Aring AElig Ccedil Egrave Eacute Ecirc Euml Igrave Iacute Icirc Iuml ETH Ntilde Ograve Oacute Ocirc Otilde Ouml \
    times Oslash Ugrave Uacute Ucirc Uuml Yacute THORN szlig agrave aacute acirc atilde auml aring aelig ccedil egrave \
    eacute ecirc euml igrave iacute icirc iuml eth ntilde ograve oacute ocirc otilde ouml divide oslash ugrave uacute \
    ucirc uuml yacute thorn yuml";
/// Other common entities, each followed by its character. An unknown entity stays as it is.
const COMMON: &str = "amp& lt< gt> quot\" apos' ndash– mdash— lsquo‘ rsquo’ sbquo‚ ldquo“ rdquo” bdquo„ lsaquo‹ \
    rsaquo› hellip… bull• dagger† euro€ trade™ minus− larr← uarr↑ rarr→ darr↓ harr↔ le≤ ge≥ ne≠ infin∞ check✓ OEligŒ \
    oeligœ alphaα betaβ gammaγ deltaδ epsilonε zetaζ etaη thetaθ iotaι kappaκ lambdaλ muμ nuν xiξ piπ rhoρ sigmaσ tauτ \
    upsilonυ phiφ chiχ psiψ omegaω GammaΓ DeltaΔ ThetaΘ LambdaΛ PiΠ SigmaΣ PhiΦ PsiΨ OmegaΩ sum∑ radic√ asymp≈ equiv≡ \
    isin∈ notin∉ cap∩ cup∪ sub⊂ sup⊃ empty∅ and∧ or∨ forall∀ exist∃ part∂ int∫ prod∏ sim∼ sdot⋅ lArr⇐ hArr⇔ \
    prime′ Prime″ permil‰ rArr⇒ hearts♥ ScaronŠ scaronš ensp\u{2002} emsp\u{2003} \
    thinsp\u{2009} zwnj\u{200c} zwj\u{200d}";

pub(super) enum Token<'a> {
    Text(String),
    Tag(Tag<'a>),
}

pub(super) struct Tokens<'a> {
    rest: &'a str,
    /// The construct that has no end, so that the rest of the input was skipped.
    pub(super) unclosed: Option<String>,
}

impl<'a> Tokens<'a> {
    pub(super) fn new(rest: &'a str) -> Tokens<'a> {
        Tokens { rest, unclosed: None }
    }

    /// Consumes the input up to and including `end`, and returns the part before `end`.
    fn until(&mut self, end: &str, construct: &str) -> Option<&'a str> {
        let parts = self.rest.split_once(end);
        self.unclosed = parts.is_none().then(|| construct.to_owned());
        self.rest = parts.unwrap_or_default().1;
        Some(parts?.0)
    }

    /// Skips the content and the end tag of a raw element. `<script/>` has neither in XHTML, which is often served as
    /// HTML, so it has content only if its end tag comes before the next `<script`.
    fn skip_raw(&mut self, tag: &Tag<'_>) {
        let is_named = |text: &str| {
            starts_with(text, &tag.name)
                && !text[tag.name.len()..].starts_with(|c: char| c.is_alphanumeric() || c == '-')
        };
        for (at, _) in self.rest.match_indices('<') {
            let markup = &self.rest[at + 1..];
            if markup.strip_prefix('/').is_some_and(is_named) {
                self.rest = markup.split_once('>').unwrap_or_default().1;
                return;
            }
            if tag.is_empty && is_named(markup) {
                return;
            }
        }
        if !tag.is_empty {
            self.rest = "";
            self.unclosed = Some(format!("<{}>", tag.name));
        }
    }
}

impl<'a> Iterator for Tokens<'a> {
    type Item = Token<'a>;

    fn next(&mut self) -> Option<Token<'a>> {
        loop {
            if let Some(data) = self.rest.strip_prefix("<![CDATA[") {
                self.rest = data;
                return Some(Token::Text(self.until("]]>", "CDATA section")?.to_owned()));
            }
            match self.rest.as_bytes() {
                [] => return None,
                [b'<', b'!', b'-', b'-', ..] => _ = self.until("-->", "comment")?,
                [b'<', b'!' | b'?', ..] => _ = self.until(">", "tag")?,
                [b'<', b'/', first, ..] | [b'<', first, ..] if first.is_ascii_alphabetic() => {
                    let (tag, rest) = Tag::read(&self.rest[1..]);
                    self.rest = rest;
                    self.until(">", "tag")?;
                    if tag.is_end || !is_in(RAW, &tag.name) {
                        return Some(Token::Tag(tag));
                    }
                    self.skip_raw(&tag);
                }
                [_, more @ ..] => {
                    let length = more.iter().take_while(|byte| **byte != b'<').count();
                    let (words, rest) = self.rest.split_at(1 + length);
                    self.rest = rest;
                    return Some(Token::Text(unescape(words)));
                }
            }
        }
    }
}

pub(super) struct Tag<'a> {
    /// The name, in lower case.
    pub(super) name: String,
    pub(super) is_end: bool,
    /// Whether the tag ends with `/>`.
    pub(super) is_empty: bool,
    attributes: Vec<(&'a str, &'a str)>,
}

impl<'a> Tag<'a> {
    /// Reads a tag from after its `<`. Returns it and the input from its `>` on.
    fn read(markup: &'a str) -> (Tag<'a>, &'a str) {
        let until = |text: &'a str, ends: &str| {
            let end = text.find(|c: char| c.is_ascii_whitespace() || ends.contains(c));
            text.split_at(end.unwrap_or(text.len()))
        };
        let (name, mut rest) = until(markup.trim_start_matches('/'), "/>");
        let mut attributes = Vec::new();
        let is_empty = loop {
            let gap = rest;
            rest = rest.trim_start_matches(|c: char| c.is_ascii_whitespace() || c == '/');
            if rest.is_empty() || rest.starts_with('>') {
                break gap[..gap.len() - rest.len()].ends_with('/');
            }
            let (key, more) = until(rest, "/>=");
            rest = more.trim_ascii_start();
            if let Some(more) = rest.strip_prefix('=').map(str::trim_ascii_start) {
                let (value, more) = match more.chars().next() {
                    Some(quote @ ('"' | '\'')) => more[1..].split_once(quote).unwrap_or_default(),
                    _ => until(more, ">"),
                };
                attributes.push((key, value));
                rest = more;
            } else {
                attributes.push((key, ""));
            }
        };
        let tag = Tag {
            name: name.to_ascii_lowercase(),
            is_end: markup.starts_with('/'),
            is_empty,
            attributes,
        };
        (tag, rest)
    }

    pub(super) fn attribute(&self, name: &str) -> Option<String> {
        let found = self
            .attributes
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| unescape(value))
    }
}

/// Whether `name` is one of `names`, which are separated by spaces.
pub(super) fn is_in(names: &str, name: &str) -> bool {
    names.split(' ').any(|one| one == name)
}

pub(super) fn starts_with(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// Replaces entities such as `&amp;` and `&#228;`.
fn unescape(text: &str) -> String {
    let mut pieces = text.split('&');
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let known = piece
            .split_once(';')
            .and_then(|(name, rest)| Some((entity(name)?, rest)));
        let (symbol, rest) = known.unwrap_or(('&', piece));
        plain.push(symbol);
        plain.push_str(rest);
    }
    plain
}

fn entity(name: &str) -> Option<char> {
    if let Some(digits) = name.strip_prefix('#') {
        let (digits, radix) = digits
            .strip_prefix(['x', 'X'])
            .map_or((digits, 10), |hex| (hex, 16));
        let number = u32::from_str_radix(digits, radix).ok()?;
        // HTML reads the numbers 128 to 159 as windows-1252.
        return match u8::try_from(number) {
            Ok(byte) => WINDOWS_1252.decode_without_bom_handling(&[byte]).0.chars().next(),
            Err(_) => char::from_u32(number),
        };
    }
    let common = COMMON
        .split(' ')
        .find_map(|entry| entry.strip_prefix(name)?.parse().ok());
    common.or_else(|| {
        LATIN
            .split(' ')
            .zip('\u{a0}'..)
            .find(|(one, _)| *one == name)
            .map(|(_, symbol)| symbol)
    })
}
