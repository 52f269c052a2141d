//! Fills in the placeholders of a node's name, so that all copies of one image get names of their own.

use std::collections::BTreeMap;

use palyra_host::error::{Error, Kind};
use palyra_types::facts::MAC;
use palyra_types::limits::NAME_MAX;

const OF_SERIAL: &str = "{serial}";
const OF_MAC: &str = "{mac}";
/// The length of a long serial number, such as a virtual machine's.
const EXAMPLE_LENGTH: usize = 54;

/// Replaces `{serial}` and `{mac}` in any letter case. A machine without a serial number gets its MAC address for both.
///
/// Errors: N0304, if the machine has neither.
pub fn fill_name(template: &str) -> palyra_host::error::Result<String> {
    fill(template, super::machine::read)
        .map_err(|why| Error::new(Kind::Precondition, "N0304", why, "give another with --name"))
}

/// Checks a name for the copies of an image, on another machine than those.
///
/// Errors: N0304, if it has an unknown placeholder, or would be too long with a typical serial number.
pub fn check_name_template(template: &str) -> palyra_host::error::Result<()> {
    let example = || BTreeMap::from([(MAC.to_owned(), "0".repeat(EXAMPLE_LENGTH))]);
    let name = fill(template, example).unwrap_or_default();
    if !name.is_empty()
        && name.len() <= NAME_MAX
        && !name.contains(['{', '}'])
        && !name.contains(char::is_control)
    {
        return Ok(());
    }
    let message = format!("{template:?} gives no name of 1 to {NAME_MAX} bytes on one line");
    let next = format!("the placeholders are {OF_SERIAL} and {OF_MAC}, as in --name 'till-{OF_SERIAL}'");
    Err(Error::new(Kind::Usage, "N0304", message, next))
}

fn fill(template: &str, facts: impl FnOnce() -> BTreeMap<String, String>) -> Result<String, String> {
    let find = |text: &str, placeholder: &str| text.to_ascii_lowercase().find(placeholder);
    if find(template, OF_SERIAL).or(find(template, OF_MAC)).is_none() {
        return Ok(template.to_owned());
    }
    let facts = facts();
    let first_mac = facts.get(MAC).and_then(|all| all.split(' ').next());
    let mac = first_mac.map(|address| address.replace(':', ""));
    let serial = facts.get("serial").map(|serial| as_word(serial));
    let serial = serial.filter(|word| !word.is_empty()).or(mac.clone());
    let mut name = template.to_owned();
    for (placeholder, value) in [(OF_SERIAL, serial), (OF_MAC, mac)] {
        while let Some(at) = find(&name, placeholder) {
            let missing = || format!("the name has {placeholder}, and this machine has no MAC address yet");
            name.replace_range(at..at + placeholder.len(), value.as_deref().ok_or_else(missing)?);
        }
    }
    Ok(name)
}

/// Keeps the letters and digits, in lower case, with a dash for each run of other characters.
fn as_word(text: &str) -> String {
    let parts = text.split(|character: char| !character.is_ascii_alphanumeric());
    Vec::from_iter(parts.filter(|part| !part.is_empty()))
        .join("-")
        .to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(template: &str, facts: &[(&str, &str)]) -> Option<String> {
        let facts = facts
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        fill(template, || facts.collect()).ok()
    }

    #[test]
    fn name_comes_from_the_serial_number_or_else_from_the_mac_address() {
        let mac = ("mac", "02:00:00:00:00:0a 02:00:00:00:00:0b");
        let serial = ("serial", "VMware-56 4D/{mac}");
        assert_eq!(
            name("Till-{Serial}", &[mac, serial]).unwrap(),
            "Till-vmware-56-4d-mac"
        );
        assert_eq!(name("till-{mac}", &[mac, serial]).unwrap(), "till-02000000000a");
        assert_eq!(name("{serial}", &[mac]).unwrap(), "02000000000a");
        assert_eq!(name("{serial}", &[]), None);
        assert_eq!(name("{other}", &[]).unwrap(), "{other}");
        check_name_template("till-{serial}").unwrap();
        check_name_template("till-{serail}").unwrap_err();
    }
}
