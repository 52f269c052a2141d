//! Converts HTML to readable text in one pass, without building a tree. Headings, lists, table rows and links are kept.
//!
//! Invariants: any input gives some text, in time proportional to its length; the text has no control characters other
//! than newlines and tabs.

use super::charset::windows_1252;
use crate::builtin::url::Url;

/// Elements whose content is not shown. It is skipped up to the end tag, because a script can contain anything.
const HIDDEN: &str = "script style template svg iframe";
/// Elements that have an empty line before and after them.
const PARAGRAPHS: &str = "p title h1 h2 h3 h4 h5 h6 pre blockquote table dl figure hr";
/// Elements that have their own lines.
const LINES: &str = "div li tr dt dd caption figcaption section article aside header footer nav main form address \
                     details summary option fieldset";
/// The deepest indentation of a list, in levels.
const DEPTH_MAX: usize = 8;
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
    prime′ Prime″ permil‰ rArr⇒ hearts♥ ScaronŠ scaronš ensp\u{2002} emsp\u{2003} \
    thinsp\u{2009} zwnj\u{200c} zwj\u{200d}";

/// Whether a response is HTML. `content_type` is in lower case; if it is empty, the start of `text` decides.
pub(super) fn is_html(content_type: &str, text: &str) -> bool {
    let begins = |prefix: &&str| starts_with(text.trim_start(), prefix);
    content_type.contains("html")
        || (content_type.is_empty() && ["<!doctype html", "<html"].iter().any(begins))
}

/// Converts a page that came from `base`. Stops soon after the text has grown beyond `most` bytes.
pub(super) fn to_text(html: &str, base: &Url, most: usize) -> String {
    let mut page = Page {
        base: base.clone(),
        text: String::new(),
        newlines: 0,
        space: false,
        marker: String::new(),
        lists: Vec::new(),
        link: None,
        cell: None,
        is_preformatted: false,
    };
    let mut rest = html;
    while !rest.is_empty() && page.text.len() <= most {
        let (words, markup) = rest.split_at(rest.find('<').unwrap_or(rest.len()));
        page.write(&unescape(words));
        rest = match markup.as_bytes() {
            [] => "",
            [_, b'!', b'-', b'-', ..] => after(&markup[2..], "-->"),
            [_, b'!' | b'?', ..] => after(markup, ">"),
            [_, b'/', first, ..] | [_, first, ..] if first.is_ascii_alphabetic() => {
                page.element(&markup[1..])
            }
            _ => {
                page.write("<");
                &markup[1..]
            }
        };
    }
    page.end_link();
    page.text.truncate(page.text.trim_end().len());
    page.text
}

/// The text so far, and the separators that the next visible character needs.
struct Page {
    base: Url,
    text: String,
    newlines: usize,
    space: bool,
    /// The marker of a heading, list item or table cell.
    marker: String,
    /// For each open list, the number of its next item, or `None` if it is not numbered.
    lists: Vec<Option<usize>>,
    /// The open link's target, and where its text starts.
    link: Option<(String, usize)>,
    /// Where the text of the current row's last cell starts.
    cell: Option<usize>,
    is_preformatted: bool,
}

impl Page {
    fn write(&mut self, words: &str) {
        for symbol in words.chars() {
            if symbol == '\n' && self.is_preformatted {
                self.newlines += usize::from(self.newlines < 2);
            } else if symbol.is_whitespace() && !self.is_preformatted {
                self.space = true;
            } else if (!symbol.is_control() && symbol != '\u{ad}') || symbol == '\t' {
                // Generators wrap a cell's text in `<p>` or `<div>`, which must not break the row.
                if self.cell == Some(self.text.len()) {
                    self.newlines = 0;
                }
                if !self.text.is_empty() {
                    let is_spaced = self.space && self.newlines == 0;
                    self.text
                        .push_str(if is_spaced { " " } else { &"\n\n"[..self.newlines] });
                }
                self.text.push_str(&self.marker);
                self.text.push(symbol);
                self.marker.clear();
                (self.newlines, self.space) = (0, false);
            }
        }
    }

    /// Handles the tag whose `<` precedes `markup`. Returns the input that follows.
    fn element<'a>(&mut self, markup: &'a str) -> &'a str {
        let (tag, rest) = Tag::read(markup);
        let name = tag.name.as_str();
        let is_in = |names: &str| names.split(' ').any(|one| one == name);
        if is_in(HIDDEN) && !tag.is_end && !(tag.is_empty && name == "svg") {
            let end = rest
                .match_indices("</")
                .find(|(at, _)| starts_with(&rest[at + 2..], name));
            return end.map_or("", |(at, _)| after(&rest[at..], ">"));
        }
        if is_in("tr table") && self.cell.take().is_some() {
            self.newlines = 1;
        }
        let is_list = is_in("ul ol menu");
        if is_list && tag.is_end {
            self.lists.pop();
        }
        if is_in(PARAGRAPHS) || is_in(LINES) || is_list {
            let is_paragraph = (is_in(PARAGRAPHS) || is_list) && self.lists.is_empty();
            self.newlines = self.newlines.max(1 + usize::from(is_paragraph));
        }
        match (name, tag.is_end) {
            ("br", _) => self.newlines += usize::from(self.newlines < 2),
            ("pre", _) => self.is_preformatted = !tag.is_end,
            ("ul" | "menu", false) => self.lists.push(None),
            ("ol", false) => {
                let start = tag.attribute("start").and_then(|start| start.parse::<u16>().ok());
                self.lists.push(Some(start.map_or(1, usize::from)));
            }
            ("li", false) => self.begin_item(),
            ("h1" | "h2" | "h3" | "h4" | "h5" | "h6", false) => {
                self.marker = "#".repeat(usize::from(name.as_bytes()[1] - b'0')) + " ";
            }
            ("li" | "tr" | "h1" | "h2" | "h3" | "h4" | "h5" | "h6", _) => self.marker.clear(),
            ("td" | "th", false) => self.begin_cell(),
            ("button" | "select" | "textarea", _) => self.space = true,
            // Without a mark, 10<sup>6</sup> would read as 106.
            ("sup", false) => self.write("^"),
            ("img", false) => self.write(&format!(" {} ", tag.attribute("alt").unwrap_or_default())),
            ("a", _) => {
                self.end_link();
                self.link = tag.attribute("href").map(|href| (href, self.text.len()));
            }
            ("base", false) => {
                if let Some(Ok(base)) = tag.attribute("href").map(|href| self.base.join(&href)) {
                    self.base = base;
                }
            }
            _ => {}
        }
        rest
    }

    fn begin_cell(&mut self) {
        if self.cell.is_some() {
            self.newlines = 0;
        }
        self.space = true;
        self.write("| ");
        self.cell = Some(self.text.len());
    }

    fn begin_item(&mut self) {
        let indent = "  ".repeat(self.lists.len().clamp(1, DEPTH_MAX) - 1);
        self.marker = match self.lists.last_mut() {
            Some(Some(number)) => {
                *number += 1;
                format!("{indent}{}. ", *number - 1)
            }
            _ => format!("{indent}- "),
        };
    }

    /// Writes the target of the open link, unless the link has no text, stays on the page or is not a web address.
    fn end_link(&mut self) {
        if let Some((href, start)) = self.link.take()
            && self.text.len() > start
            && !href.starts_with('#')
            && let Ok(url) = self.base.join(&href)
        {
            self.text.push_str(&format!(" ({url})"));
        }
    }
}

struct Tag<'a> {
    /// The name, in lower case.
    name: String,
    is_end: bool,
    /// Whether the tag ends with `/>`.
    is_empty: bool,
    attributes: Vec<(&'a str, &'a str)>,
}

impl<'a> Tag<'a> {
    /// Reads a tag from after its `<`. Returns it and the input after its `>`.
    fn read(markup: &'a str) -> (Tag<'a>, &'a str) {
        let until = |text: &'a str, ends: &str| {
            let end = text.find(|c: char| c.is_ascii_whitespace() || ends.contains(c));
            text.split_at(end.unwrap_or(text.len()))
        };
        let (name, mut rest) = until(markup.trim_start_matches('/'), "/>");
        let mut attributes = Vec::new();
        loop {
            rest = rest.trim_start_matches(|c: char| c.is_ascii_whitespace() || c == '/');
            if rest.is_empty() || rest.starts_with('>') {
                break;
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
            }
        }
        let tag = Tag {
            name: name.to_ascii_lowercase(),
            is_end: markup.starts_with('/'),
            is_empty: markup[..markup.len() - rest.len()].ends_with('/'),
            attributes,
        };
        (tag, after(rest, ">"))
    }

    fn attribute(&self, name: &str) -> Option<String> {
        let found = self
            .attributes
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| unescape(value))
    }
}

fn after<'a>(text: &'a str, mark: &str) -> &'a str {
    text.split_once(mark).map_or("", |(_, rest)| rest)
}

fn starts_with(text: &str, prefix: &str) -> bool {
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
        return u8::try_from(number)
            .ok()
            .map(windows_1252)
            .or(char::from_u32(number));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin::url::tests::random_texts;

    fn text(html: &str) -> String {
        to_text(html, &Url::parse("https://a.test/docs/page").unwrap(), 10_000)
    }

    #[test]
    fn html_becomes_text_with_headings_lists_tables_and_links() {
        let html = "<!DOCTYPE html><title>Tea</title><style>p{}</style><SCRIPT>if(a<b)x='</p>'</Script >\r\n\
            <h2 title='a>b'>Green  <b>tea</b></h2><!-- <p>no --><p>1 < 2 &amp;&amp; &#x4B;&ouml;ln&nbsp;&yuml; &#150; \
            R&D &nope;<br>See <A HREF=../x?a=1&amp;b=2>this</a>, <a href='javascript:go()'>that</a>.<svg/>\
            <ol><li><p>one<ul><li>inner</ul><li><img alt=two></ol>\
            <table><tr><th>a<th>b<tr><td><td>2</table><pre>x\n  y</pre>end<a href=\"cut";
        let expected = "Tea\n\n## Green tea\n\n1 < 2 && Köln ÿ – R&D &nope;\n\
            See this (https://a.test/x?a=1&b=2), that.\n\n1. one\n  - inner\n2. two\n\n| a | b\n| | 2\n\nx\n  y\n\nend";
        assert_eq!(text(html), expected);
    }

    #[test]
    fn paragraphs_in_cells_do_not_break_table_rows() {
        let html = "<table><tr><th><p>a</p></th>\n<th><div>b</div></th></tr>\n<tr><td><p>1</p><td></tr>\
            <tr><td><td><p>2</p></table>end";
        assert_eq!(text(html), "| a | b\n| 1 |\n| | 2\n\nend");
    }

    #[test]
    fn html_keeps_numbers_and_words_apart() {
        let html = "<ol start=3><li>10<sup>6</sup> &mu;s<li><button>Go</button><button>Stop</button></ol>";
        assert_eq!(text(html), "3. 10^6 μs\n4. Go Stop");
    }

    #[test]
    fn html_links_cannot_make_the_text_grow_without_limit() {
        let html = format!("<base href=/{}/>{}", "x".repeat(3000), "<a href=y>z".repeat(1000));
        assert!((10_000..20_000).contains(&text(&html).len()));
    }

    #[test]
    fn any_html_gives_text_without_control_characters() {
        let pieces = "<,>,</,/>,<a href=,<pre>,<li>,<ol>,</ol>,<h1>,<td>,<br>,<!--,-->,<svg,=,\",',&,&#,27;,;,ü, ,\n,\
                      \u{1b},\u{a0},word,<img alt=,</a>";
        for html in random_texts(&pieces.split(',').collect::<Vec<_>>(), 3000) {
            let plain = text(&html);
            assert!(!plain.contains(|c: char| c.is_control() && c != '\n'), "{html:?}");
            assert!(!plain.contains("\n\n\n"), "{html:?}");
            assert_eq!(text(&format!("<script>{html}</script>")), "");
            let escaped = html.replace('&', "&amp;").replace('<', "&lt;");
            let words = html.replace('\u{1b}', "");
            assert!(
                text(&escaped).split_whitespace().eq(words.split_whitespace()),
                "{html:?}"
            );
        }
    }
}
