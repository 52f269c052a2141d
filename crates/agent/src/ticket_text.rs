//! Finds a ticket or an enrolment key in text that a person has pasted or saved.
//!
//! The text may be wrapped, indented or quoted, or be the whole output of the command that created it. The ticket's
//! checksum shows where it ends, so the words after it are never taken for a part of it.

use palyra_pki::Ticket;
use palyra_pki::ticket::{MAX_TEXT, TicketError};
use zeroize::Zeroizing;

/// Returns the only ticket or key in `text`, ignoring lines that start with `#`. The error continues a sentence that
/// starts with the name of the file.
pub fn find(text: &str) -> Result<Zeroizing<String>, &'static str> {
    if text.trim().is_empty() {
        return Err("is empty");
    }
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_' | '.');
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut joined = Zeroizing::new(String::with_capacity(text.len()));
    let mut word_ends = Vec::new();
    for word in lines.flat_map(|line| line.split(is_separator)) {
        if !word.is_empty() {
            joined.push_str(word);
            word_ends.push(joined.len());
        }
    }
    let mut starts = joined.match_indices(Ticket::PREFIX).map(|(at, _)| at);
    let start = match starts.next() {
        Some(start) => start,
        None if joined.contains("palyra-join.") => {
            return Err("contains a replica's join token, not a ticket or enrolment key");
        }
        None => return Err("contains no ticket or enrolment key"),
    };
    let ends = start + Ticket::PREFIX.len()..=start + MAX_TEXT;
    // Any other error means that the checksum is correct: the text is a key, or has a newer format.
    let is_whole = |text: &&str| {
        !matches!(
            Ticket::parse(text),
            Err(TicketError::Characters | TicketError::Checksum)
        )
    };
    let candidates = word_ends.into_iter().filter(|end| ends.contains(end));
    let whole = candidates.map(|end| &joined[start..end]).find(is_whole);
    // The output of `pairing key create` has the same key twice: alone, and in the install line.
    if starts.any(|other| whole.is_none_or(|whole| !joined[other..].starts_with(whole))) {
        return Err("contains more than one ticket or enrolment key");
    }
    whole
        .map(|text| Zeroizing::new(text.to_owned()))
        .ok_or("contains a ticket or enrolment key that is cut short or changed")
}

#[cfg(test)]
mod tests {
    use palyra_pki::ticket::Secret;

    use super::*;

    fn ticket() -> String {
        let ticket = Ticket {
            cluster_id: "01ARZ3NDEKTSV4RRFFQ69G5FAV".to_owned(),
            id: "01ARZ3NDEKTSV4RRFFQ69G5FAW".to_owned(),
            secret: Secret::from_bytes(&[5; 16]).unwrap(),
            root_pin: [7; 32],
            endpoints: vec!["r1:7442".to_owned()],
        };
        ticket.to_text().unwrap().to_string()
    }

    #[test]
    fn ticket_is_found_when_wrapped_quoted_or_among_other_text() {
        let text = ticket();
        let wrapped = (1..text.len()).step_by(7).map(|width| {
            let lines = text.as_bytes().chunks(width).map(String::from_utf8_lossy);
            lines.collect::<Vec<_>>().join("\r\n  ")
        });
        let others = [
            format!("# replaces palyra-ticket.old\n'{text}'\n"),
            format!("key   shops\ntext  {text}\ninstall  echo {text} | sh\n"),
            format!("{{\"text\": \"{text}\", \"index\": 7}}"),
        ];
        for saved in wrapped.chain(others) {
            assert_eq!(find(&saved).unwrap().as_str(), text, "{saved}");
        }
    }

    #[test]
    fn missing_truncated_or_ambiguous_ticket_is_refused_with_the_cause() {
        let text = ticket();
        for (saved, cause) in [
            (" \n", "is empty"),
            ("shops", "no ticket"),
            (&text[..text.len() - 9], "cut short"),
            (format!("{text}\n{}", &text[..30]).as_str(), "more than one"),
        ] {
            assert!(find(saved).unwrap_err().contains(cause), "{saved}");
        }
    }
}
