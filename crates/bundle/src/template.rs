//! [`Template`]: a configuration file, which the machine fills with settings and secrets.
//!
//! Nobody signs those values. Invariant: a value stays inside the field of its placeholder. It is escaped where the
//! [`Syntax`] and the placeholder's [`Position`] are known for certain, and must be a plain word everywhere else.

use serde::{Deserialize, Serialize};

/// The largest template, in bytes.
pub(crate) const SIZE_MAX: u64 = 256 << 10;

/// An entry of a service's `templates`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Template {
    /// The template's path in the bundle.
    pub file: String,
    /// How the program reads the file.
    #[serde(default)]
    pub syntax: Syntax,
}

/// The rules by which a program reads a quoted value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Syntax {
    /// The rules are not known, so each value must be a plain word.
    #[default]
    Plain,
    /// White space separates the fields, and nothing is quoted, as in Mosquitto.
    Words,
    /// Redis and Valkey.
    Redis,
    /// nginx.
    Nginx,
    /// JSON. TOML and YAML have the same escapes between double quotes.
    #[serde(alias = "toml", alias = "yaml")]
    Json,
    /// `KEY=VALUE` without quotes, as in the connections of `NetworkManager`.
    #[serde(alias = "networkmanager", alias = "NetworkManager")]
    Keyfile,
    /// `KEY = VALUE` in an INI file. Its dialects agree on no quotes or escapes, so a value must need none.
    Ini,
    /// `wpa_supplicant`, which has double quotes but no escapes.
    #[serde(rename = "wpa_supplicant")]
    WpaSupplicant,
}

/// The variable that a placeholder names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variable<'a> {
    /// `settings.NAME`
    Setting(&'a str),
    /// `secrets.NAME`
    Secret(&'a str),
    /// `state_directory`
    StateDirectory,
    /// `runtime_directory`
    RuntimeDirectory,
    /// `bundle_directory`
    BundleDirectory,
    /// `credentials_directory`
    CredentialsDirectory,
}

/// Where a placeholder stands in its line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    /// Between double quotes, or in the value of a key file or an INI file.
    Quoted,
    /// It is a whole argument of a directive, so quotes may be added.
    Argument,
    /// It would be the name of a directive.
    Directive,
    Elsewhere,
}

/// Follows the quotes and comments in the fixed text of a template.
struct Scanner {
    syntax: Syntax,
    /// The quote that is open.
    quote: Option<char>,
    /// Whether the last character was a backslash that escapes the next one.
    is_escaped: bool,
    is_in_comment: bool,
    /// Whether a quote stood in an unusual place or stayed open at the end of a line. The program may then read all
    /// that follows differently.
    is_lost: bool,
    /// Whether the directive has no word yet.
    is_at_start: bool,
    previous: char,
    /// The indentation of the line that has opened a block scalar of YAML, in which nothing can be escaped.
    block_indentation: Option<usize>,
}

impl Template {
    /// The name of the filled file among the service's credentials.
    #[must_use]
    pub fn name(&self) -> &str {
        self.file.rsplit('/').next().unwrap_or(&self.file)
    }

    /// The template's path as the manifest lists it.
    #[must_use]
    pub fn path(&self) -> &str {
        self.file.trim_start_matches("./")
    }

    /// Fills the template's `text`. `value_of` returns `None` for a variable that has no value.
    ///
    /// # Errors
    /// The line and the placeholder that cannot be filled. The message never has a value.
    pub fn render(
        &self,
        text: &str,
        value_of: &dyn Fn(Variable<'_>) -> Option<String>,
    ) -> Result<String, String> {
        let mut scanner = Scanner::new(self.syntax);
        let mut filled = String::new();
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').split_inclusive('\n')) {
            let line = fill_line(line, &mut scanner, value_of);
            filled += &line.map_err(|why| format!("{}, line {number}: {why}", self.file))?;
        }
        Ok(filled)
    }
}

fn fill_line(
    line: &str,
    scanner: &mut Scanner,
    value_of: &dyn Fn(Variable<'_>) -> Option<String>,
) -> Result<String, String> {
    let mut filled = String::new();
    let mut rest = line;
    scanner.follow_block(line);
    while let Some((before, opened)) = rest.split_once("{{") {
        scanner.read(before);
        filled += before;
        let (name, after) = opened
            .split_once("}}")
            .ok_or(r#"{{ is not closed; for the text itself, write {{ "{{" }}"#)?;
        let name = name.trim();
        rest = after;
        if name == r#""{{""# {
            scanner.read("{{");
            filled += "{{";
            continue;
        }
        let value = value_of(Variable::parse(name)?).ok_or_else(|| format!("the service has no {name}"))?;
        if scanner.is_escaped {
            return Err(format!(
                "{name} follows a backslash, which would change its value"
            ));
        }
        filled +=
            &place(&value, scanner.syntax, scanner.position(after)).map_err(|why| format!("{name} {why}"))?;
        scanner.read("x");
    }
    scanner.read(rest);
    Ok(filled + rest)
}

/// The variables of the valid placeholders in a text.
pub(crate) fn variables_in(text: &str) -> impl Iterator<Item = Variable<'_>> {
    let names = text
        .split("{{")
        .skip(1)
        .filter_map(|opened| opened.split_once("}}"));
    names.filter_map(|(name, _)| Variable::parse(name.trim()).ok())
}

/// The names of the settings in a text's placeholders.
pub(crate) fn settings_in(text: &str) -> impl Iterator<Item = &str> {
    variables_in(text).filter_map(|variable| match variable {
        Variable::Setting(name) => Some(name),
        _ => None,
    })
}

/// Replaces each `{{ settings.NAME }}` that has a value, in a text that is a field of its own, such as an argument.
#[must_use]
pub fn with_settings(text: &str, value_of: &dyn Fn(&str) -> Option<String>) -> String {
    let mut parts = text.split("{{");
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for opened in parts {
        let replaced = opened.split_once("}}").and_then(|(name, after)| {
            let value = value_of(name.trim().strip_prefix("settings.")?)?;
            Some(value + after)
        });
        filled += &replaced.unwrap_or_else(|| format!("{{{{{opened}"));
    }
    filled
}

impl Variable<'_> {
    fn parse(name: &str) -> Result<Variable<'_>, String> {
        match name.split_once('.').unwrap_or((name, "")) {
            ("settings", setting) => Ok(Variable::Setting(setting)),
            ("secrets", secret) => Ok(Variable::Secret(secret)),
            ("state_directory", "") => Ok(Variable::StateDirectory),
            ("credentials_directory", "") => Ok(Variable::CredentialsDirectory),
            ("runtime_directory", "") => Ok(Variable::RuntimeDirectory),
            ("bundle_directory", "") => Ok(Variable::BundleDirectory),
            _ => Err(format!(
                "{name:?} is not settings.NAME, secrets.NAME, state_directory, runtime_directory, \
                 bundle_directory or credentials_directory"
            )),
        }
    }
}

impl Scanner {
    fn new(syntax: Syntax) -> Scanner {
        Scanner {
            syntax,
            quote: None,
            is_escaped: false,
            is_in_comment: false,
            is_lost: false,
            is_at_start: true,
            previous: '\n',
            block_indentation: None,
        }
    }

    fn follow_block(&mut self, line: &str) {
        let indentation = line.len() - line.trim_start_matches([' ', '-']).len();
        let is_inside = self.block_indentation.is_some_and(|outer| indentation > outer);
        if self.syntax != Syntax::Json || line.trim().is_empty() || is_inside {
            return;
        }
        let last_word = line
            .split_whitespace()
            .take_while(|word| !word.starts_with('#'))
            .last()
            .unwrap_or("");
        let indicator = last_word.trim_end_matches(|character| "+-123456789".contains(character));
        // In `- |`, the text may begin right below the indicator.
        let is_item = line[indentation..].starts_with(indicator);
        let parent_indentation = if is_item {
            indentation.saturating_sub(1)
        } else {
            indentation
        };
        self.block_indentation = ["|", ">"].contains(&indicator).then_some(parent_indentation);
    }

    /// Whether a placeholder before `after` is in a key of JSON, TOML or YAML.
    fn is_in_key(&self, after: &str) -> bool {
        match self.quote {
            Some(quote) => after
                .split_once(quote)
                .is_some_and(|(_, rest)| rest.trim_start().starts_with([':', '='])),
            None => {
                let rest = after.trim_start_matches(is_plain).trim_start();
                rest.starts_with('=') || rest.split_whitespace().next() == Some(":")
            }
        }
    }

    fn read(&mut self, text: &str) {
        for character in text.chars() {
            let was_escaped = std::mem::take(&mut self.is_escaped);
            if character == '\n' {
                self.end_line(was_escaped);
            } else if !self.is_in_comment && !was_escaped {
                self.read_unescaped(character);
            }
            self.previous = if was_escaped { 'x' } else { character };
        }
    }

    fn end_line(&mut self, is_escaped: bool) {
        let is_open = self.quote.take().is_some() || is_escaped;
        // Redis reads each line by itself, and the escapes of JSON are harmless outside of quotes.
        self.is_lost = self.syntax == Syntax::Nginx && (self.is_lost || is_open);
        self.is_in_comment = false;
        if self.syntax != Syntax::Nginx {
            self.is_at_start = true;
        }
    }

    fn read_unescaped(&mut self, character: char) {
        let separators = match self.syntax {
            // A key file has no quotes, and its key ends at the first equals sign.
            Syntax::Keyfile | Syntax::Ini => {
                let begins_comment = character == '#' || (character == ';' && self.syntax == Syntax::Ini);
                self.is_in_comment = self.is_at_start && begins_comment;
                self.is_at_start &= character != '=';
                return;
            }
            Syntax::Json => " \t\r\n=:,[{",
            Syntax::WpaSupplicant => " \t\r\n=",
            Syntax::Nginx => " \t\r\n;",
            Syntax::Plain | Syntax::Words | Syntax::Redis => " \t\r\n",
        };
        let begins_word = separators.contains(self.previous);
        match (self.quote, character) {
            (quote, '\\') => {
                self.is_escaped = true;
                // Redis has escapes only between double quotes.
                self.is_lost |= self.syntax == Syntax::Redis && quote != Some('"');
            }
            (Some(quote), _) if character == quote => self.quote = None,
            (Some(_), _) => {}
            (None, '#') if begins_word => {
                self.is_in_comment = true;
                return;
            }
            (None, '"' | '\'') if begins_word => self.quote = Some(character),
            (None, '"' | '\'' | '#') => self.is_lost = true,
            (None, ';' | '{' | '}') if self.syntax == Syntax::Nginx => {
                self.is_at_start = true;
                return;
            }
            _ => {}
        }
        if !character.is_whitespace() && !matches!(character, '"' | '\'') {
            self.is_at_start = false;
        }
    }

    /// The position of a placeholder that stands between the text so far and `after`.
    fn position(&self, after: &str) -> Position {
        let has_directives = matches!(self.syntax, Syntax::Redis | Syntax::Nginx);
        let ends = if self.syntax == Syntax::Nginx {
            " \t\r\n;"
        } else {
            " \t\r\n"
        };
        let is_whole =
            " \t\n".contains(self.previous) && after.chars().next().is_none_or(|next| ends.contains(next));
        match self.quote {
            _ if self.is_in_comment || self.block_indentation.is_some() => Position::Elsewhere,
            _ if self.syntax == Syntax::Json && self.is_in_key(after) => Position::Directive,
            _ if self.is_at_start && self.syntax != Syntax::Json => Position::Directive,
            _ if self.is_lost || self.syntax == Syntax::Plain => Position::Elsewhere,
            _ if matches!(self.syntax, Syntax::Keyfile | Syntax::Ini) => Position::Quoted,
            Some('"') => Position::Quoted,
            None if is_whole && has_directives => Position::Argument,
            _ => Position::Elsewhere,
        }
    }
}

/// Whether a character means nothing special in a configuration file.
fn is_plain(character: char) -> bool {
    character.is_alphanumeric() || "._-+/".contains(character)
}

/// The quotes, escapes, comments and substitutions of the dialects of INI.
const INI_SPECIAL: &str = "\"'`\\#;%$";

fn is_literal_in_ini(character: char) -> bool {
    !character.is_control() && !character.is_whitespace() && !INI_SPECIAL.contains(character)
}

/// The text that puts `value` into its field. The error continues a sentence that begins with the variable.
fn place(value: &str, syntax: Syntax, position: Position) -> Result<String, String> {
    let is_word = !value.is_empty() && value.chars().all(is_plain);
    let remedy = match syntax {
        Syntax::Plain => "give the template a `syntax`",
        _ => "put the placeholder between double quotes, in a field of its own",
    };
    match position {
        Position::Directive => {
            Err("would be the name of a directive; a value can only fill a field".to_owned())
        }
        _ if is_word => Ok(value.to_owned()),
        _ if syntax == Syntax::Words => {
            let is_special = |character: char| {
                character.is_whitespace() || character.is_control() || "\"'\\#;".contains(character)
            };
            if value.is_empty() || value.contains(is_special) {
                return Err(
                    "could leave its field, because it is empty or has white space or one of \"'\\#;"
                        .to_owned(),
                );
            }
            Ok(value.to_owned())
        }
        Position::Quoted => escape(value, syntax),
        Position::Argument => Ok(format!("\"{}\"", escape(value, syntax)?)),
        Position::Elsewhere => Err(format!(
            "could leave its field, because it is not a word of letters, digits and ._-+/; change it, or {remedy}"
        )),
    }
}

/// Escapes a value for its place between double quotes.
fn escape(value: &str, syntax: Syntax) -> Result<String, String> {
    if syntax == Syntax::WpaSupplicant && value.contains('"') && value.contains('#') {
        return Err(
            "has both a double quote and #, after which wpa_supplicant would read a comment".to_owned(),
        );
    }
    if syntax == Syntax::Ini && value.trim() != value {
        return Err("begins or ends with white space, which an INI file loses".to_owned());
    }
    let mut escaped = String::new();
    for character in value.chars() {
        match syntax {
            Syntax::Keyfile => match character {
                ' ' => escaped += "\\s",
                '\\' | '\n' | '\r' | '\t' => escaped.extend(character.escape_default()),
                _ if character.is_control() => return Err("has a control character".to_owned()),
                _ => escaped.push(character),
            },
            Syntax::Ini if character == ' ' || is_literal_in_ini(character) => escaped.push(character),
            Syntax::Ini => return Err(format!("has a control character or one of {INI_SPECIAL}")),
            Syntax::WpaSupplicant if character.is_control() => {
                return Err(
                    "has a line break or another control character, which wpa_supplicant cannot quote"
                        .to_owned(),
                );
            }
            _ if is_plain(character) || character == ' ' => escaped.push(character),
            Syntax::Nginx if character == '$' || character.is_control() => {
                return Err("has a dollar sign or a control character, which nginx cannot quote".to_owned());
            }
            Syntax::Nginx if matches!(character, '"' | '\\') => escaped.extend(['\\', character]),
            Syntax::Nginx | Syntax::Plain | Syntax::Words | Syntax::WpaSupplicant => escaped.push(character),
            Syntax::Redis => {
                for byte in character.to_string().bytes() {
                    escaped += &format!("\\x{byte:02x}");
                }
            }
            // TOML has no surrogate pairs.
            Syntax::Json if character.len_utf16() > 1 => escaped.push(character),
            Syntax::Json => escaped += &format!("\\u{:04x}", u32::from(character)),
        }
    }
    Ok(escaped)
}

/// The forms in which a filled template can have this value. A program may quote a line that it does not understand.
pub(crate) fn spellings(value: &str) -> impl Iterator<Item = String> {
    [Syntax::Redis, Syntax::Nginx, Syntax::Json, Syntax::Keyfile]
        .into_iter()
        .filter_map(|syntax| escape(value, syntax).ok())
}
