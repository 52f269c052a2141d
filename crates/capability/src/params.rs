//! [`Params`]: the values that a job may give a program, which the machine enforces.
//!
//! Invariants: a value replaces one whole argument; the program's standard input has only checked values; a value that
//! only a pattern allows never starts with `-`, so it cannot become an option.

use std::collections::BTreeMap;

use palyra_bundle::{Rule, is_value_name};
use palyra_host::json;
use regex_lite::Regex;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::Program;

/// A capability's parameters, by name.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Params(BTreeMap<String, Rule>);

/// The name in an argument of the form `{name}`.
fn placeholder(argument: &str) -> Option<&str> {
    argument
        .strip_prefix('{')?
        .strip_suffix('}')
        .filter(|name| is_value_name(name))
}

impl Params {
    /// Checks the rules and their use in `args`, and returns the input schema as compact JSON.
    pub(super) fn schema(&self, args: &[String]) -> Result<String, String> {
        if let Some(name) = args
            .iter()
            .filter_map(|arg| placeholder(arg))
            .find(|name| !self.0.contains_key(*name))
        {
            return Err(format!("the argument {{{name}}} has no rule; add params.{name}"));
        }
        let mut properties = Map::new();
        for (name, param) in &self.0 {
            let whole = format!("{{{name}}}");
            if !is_value_name(name) {
                return Err(format!(
                    "{name:?} is not a parameter's name: use letters, digits, _ and -"
                ));
            } else if param.kind.is_some() {
                return Err(format!(
                    "params.{name} cannot have a `type`; give it `one_of`, a `pattern`, or a range"
                ));
            } else if args.iter().any(|arg| *arg != whole && arg.contains(&whole)) {
                return Err(format!(
                    "{whole} must be a whole argument, as in args = [\"--{name}\", \"{whole}\"]"
                ));
            }
            properties.insert(
                name.clone(),
                param.schema().map_err(|why| format!("params.{name} {why}"))?,
            );
        }
        let required = self
            .0
            .iter()
            .filter(|(_, param)| param.default.is_none())
            .map(|(name, _)| name);
        palyra_host::schema::compact(&json!({
            "type": "object",
            "properties": properties,
            "required": Vec::from_iter(required),
            "additionalProperties": false,
        }))
    }

    /// The values in a parameter's `one_of`.
    pub(super) fn choices(&self, name: &str) -> &[String] {
        self.0
            .get(name)
            .and_then(|rule| rule.one_of.as_deref())
            .unwrap_or_default()
    }

    /// Checks a job's input. Returns the program with the values in its arguments, and its standard input.
    pub fn bind(&self, program: &Program, input: &[u8]) -> Result<(Program, Vec<u8>), String> {
        let given = match json::parse(input) {
            Ok(Value::Object(given)) => given,
            _ if matches!(input.trim_ascii(), b"" | b"null") => Map::new(),
            _ => return Err("the input must be an object; give each value with --set NAME=VALUE".to_owned()),
        };
        if let Some(name) = given.keys().find(|name| !self.0.contains_key(*name)) {
            let known = Vec::from_iter(self.0.keys().map(String::as_str)).join(", ");
            let known = if known.is_empty() { "none" } else { &known };
            return Err(format!(
                "there is no parameter {name:?}; the parameters are: {known}"
            ));
        }
        let mut values = Map::new();
        for (name, param) in &self.0 {
            let value = given
                .get(name)
                .filter(|value| !value.is_null())
                .or(param.default.as_ref());
            let value = value.ok_or_else(|| format!("{name} is missing; add --set {name}=VALUE"))?;
            values.insert(
                name.clone(),
                param.accept(value).map_err(|why| format!("{name} {why}"))?,
            );
        }
        let mut program = program.clone();
        for argument in &mut program.args {
            if let Some(value) = placeholder(argument).and_then(|name| values.get(name)) {
                *argument = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            }
        }
        Ok((program, Value::from(values).to_string().into_bytes()))
    }

    /// The words that may become arguments, for the protection of programs. A pattern that allows a slash
    /// stands for every directory.
    pub fn possible_arguments(&self, args: &[String]) -> Vec<String> {
        let used = Vec::from_iter(args.iter().filter_map(|arg| self.0.get(placeholder(arg)?)));
        let listed = used
            .iter()
            .flat_map(|param| param.one_of.iter().flatten().cloned());
        let any_path = used
            .iter()
            .filter_map(|param| param.pattern.as_deref())
            .any(may_match_a_slash);
        listed.chain(any_path.then(|| "/*".repeat(32))).collect()
    }
}

/// Whether one of the pattern's characters, escapes or classes matches a separator of paths.
fn may_match_a_slash(pattern: &str) -> bool {
    let Ok(atom) = Regex::new(r"\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^\]])*\]|\\.|[./]") else {
        return true;
    };
    let separators = if cfg!(windows) { "/\\" } else { "/" };
    atom.find_iter(pattern)
        .any(|found| Regex::new(found.as_str()).map_or(true, |regex| regex.is_match(separators)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: &str = "unit.one_of = ['till', '1.10']\nword = { pattern = '[a-z-]+|[{]unit[}]', default = 'w' }\n\
        count = { min = 1, max = 9, default = 2 }";

    fn bind(input: &str) -> Result<String, String> {
        let args = ["{unit}", "{word}", "{count}", "{}"].map(str::to_owned).into();
        let program = Program {
            args,
            ..Program::default()
        };
        let (bound, _) = toml::from_str::<Params>(RULES)
            .unwrap()
            .bind(&program, input.as_bytes())?;
        Ok(bound.args.join(" "))
    }

    #[test]
    fn allowed_values_replace_whole_arguments_once() {
        assert_eq!(bind(r#"{"unit":"till"}"#).unwrap(), "till w 2 {}");
        assert_eq!(
            bind(r#"{"unit":1.10,"word":"{unit}","count":"09"}"#).unwrap(),
            "1.10 {unit} 9 {}"
        );
        for (input, cause) in [
            ("", "add --set unit=VALUE"),
            ("[]", "must be an object"),
            (r#"{"unit":"ssh"}"#, "one of: till, 1.10"),
            (r#"{"unit":["till"]}"#, "one line"),
            (r#"{"unit":"till","unti":1}"#, "no parameter"),
            (r#"{"unit":"till","word":"--now"}"#, "not start with -"),
            (r#"{"unit":"till","count":10}"#, "from 1 to 9"),
            (r#"{"unit":"till","count":1.5}"#, "from 1 to 9"),
        ] {
            assert!(bind(input).unwrap_err().contains(cause), "{input}");
        }
    }

    #[test]
    fn pattern_decides_on_the_whole_of_every_short_value() {
        let pieces = ["", "a", "-", ";", " ", "\n", "\0", "ü"];
        for number in 0..8usize.pow(3) {
            let word = String::from_iter((0..3).map(|place| pieces[number >> (3 * place) & 7]));
            let is_allowed = word.starts_with('a') && word.chars().all(|c| "a-".contains(c));
            assert_eq!(
                bind(&json!({"unit": "till", "word": word}).to_string()).is_ok(),
                is_allowed,
                "{word:?}"
            );
        }
    }

    #[test]
    fn rules_that_cannot_be_enforced_are_refused() {
        for (rules, argument, cause) in [
            ("a.description = 'x'", "", "needs one rule"),
            ("a.min = 1", "", "needs one rule"),
            ("a.pattern = 'x)|(y'", "", "invalid pattern"),
            ("a = { one_of = ['x'], default = 'y' }", "", "has a default"),
            ("a.pattern = 'x'", "echo {a}", "whole argument"),
            ("a.pattern = 'x'", "{b}", "add params.b"),
        ] {
            let refusal = toml::from_str::<Params>(rules)
                .unwrap()
                .schema(&[argument.to_owned()]);
            assert!(refusal.unwrap_err().contains(cause), "{rules}");
        }
    }

    #[test]
    fn patterns_that_allow_paths_are_recognised() {
        assert!(
            [".+", r"\S+", "[^a]", "[+-9]", "a/b", r"\x2f", "[[:punct:]]"]
                .into_iter()
                .all(may_match_a_slash)
        );
        assert!(
            !["[a-z.]+", r"\w+\.log", "a|b{2}"]
                .into_iter()
                .any(may_match_a_slash)
        );
    }
}
