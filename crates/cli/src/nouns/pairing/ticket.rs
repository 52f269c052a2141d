//! `palyra pairing ticket`: creates a ticket, and prints it as text and a QR code or writes it to a file.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use palyra_client::Class;
use palyra_client::context::write_private;
use palyra_host::files::{Folder, Mode, Replacement};
use palyra_pki::Ticket as Text;
use palyra_pki::enrolment::KeyFile;
use palyra_pki::ticket::MAX_TEXT;
use palyra_proto::pairing::v1::MintTicketRequest;

use super::view::{CodeView, MintedTicket};
use super::{Mint, lost_secret, name_clash};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::session::Session;
use crate::shared::ticket_text;

/// The operator's next step after the machine has used the ticket.
const THEN: &str = "palyra pairing ls, compare the check digits, and: palyra pairing approve ID --sas DIGITS";

/// The options of `palyra pairing ticket`.
#[derive(Debug, Args)]
pub(crate) struct Ticket {
    #[command(flatten)]
    mint: Mint,
    /// Write the ticket to a private file instead of printing it. An existing file is replaced only if it is a ticket.
    /// With -, print only the ticket
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

/// Creates a ticket. Checks first that the output file can be written.
pub(super) async fn run(global: &Global, session: &Session, ticket: Ticket) -> Result {
    let path = ticket.file.as_deref().filter(|path| *path != Path::new("-"));
    let place = path.map(Destination::reserve).transpose()?;
    name_clash::warn(&session.client, &ticket.mint.name, "").await;
    let request = MintTicketRequest {
        request_id: global.request_id(),
        ttl_ms: ticket.mint.ttl_ms(),
        device_name: ticket.mint.name,
    };
    let answer = session.client.mint_ticket(request).await?;
    let view = CodeView::from(answer.code.unwrap_or_default());
    if answer.ticket.is_empty() {
        return Err(lost_secret("ticket", view.number));
    }
    let code = ("code", format!("C{}", view.number));
    let expires = (
        "expires",
        view.expires_at.new_expiry_text(palyra_client::wall_ms()),
    );
    let out = global.out();
    if let Some(place) = place {
        let path = place.path.display().to_string();
        place.fill(&answer.ticket)?;
        let next = format!("on the machine: palyra node pair --ticket-file {path}");
        let facts = [
            ("ticket", path),
            code,
            expires,
            ("next", next),
            ("then", THEN.to_owned()),
        ];
        return out.one(&view, answer.write.into(), &facts);
    }
    if ticket.file.is_some() && out.format.is_table() {
        return out.write(&format!("{}\n", answer.ticket));
    }
    let minted = MintedTicket {
        ticket: answer.ticket,
        code: view,
    };
    if out.format.is_table() {
        match draw(&minted.ticket) {
            Some(picture) => out.write(&picture)?,
            None => note("the ticket is too long for a QR code; use the text"),
        }
    }
    let facts = [
        ("ticket", minted.ticket.clone()),
        code,
        expires,
        (
            "next",
            "on the machine: palyra node pair --ticket TICKET".to_owned(),
        ),
        ("then", THEN.to_owned()),
    ];
    out.one(&minted, answer.write.into(), &facts)
}

/// The ticket's output file, which has been checked to be writable.
pub(crate) struct Destination<'a> {
    path: &'a Path,
}

impl Destination<'_> {
    pub(crate) fn reserve(path: &Path) -> Result<Destination<'_>> {
        check_replaceable(path)?;
        Replacement::begin(path, Mode::Secret, Folder::Any)
            .map_err(|error| Failure::file("write", path, &error))?;
        Ok(Destination { path })
    }

    pub(crate) fn fill(self, ticket: &str) -> Result {
        Ok(write_private(self.path, format!("{ticket}\n").as_bytes())?)
    }
}

/// Fails if `path` contains anything other than an older ticket.
fn check_replaceable(path: &Path) -> Result {
    let mut start = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_TEXT as u64).read_to_end(&mut start));
    // An enrolment key has the same prefix, and may be the only copy.
    let is_key =
        ticket_text::find(&String::from_utf8_lossy(&start)).is_ok_and(|text| KeyFile::parse(&text).is_ok());
    match read {
        Ok(_) if start.is_empty() || (start.starts_with(Text::PREFIX.as_bytes()) && !is_key) => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(_) => Err(Failure::local(
            Class::Conflict,
            format!("{} exists and does not contain a ticket", path.display()),
            "choose another file",
        )),
        Err(error) => Err(Failure::file("read", path, &error)),
    }
}

/// Renders the text as a QR code of half-block characters. Draws light on dark, because most terminals are dark.
fn draw(text: &str) -> Option<String> {
    use qrcode::render::unicode::Dense1x2;
    let code = qrcode::QrCode::with_error_correction_level(text, qrcode::EcLevel::L).ok()?;
    let picture = code
        .render::<Dense1x2>()
        .dark_color(Dense1x2::Light)
        .light_color(Dense1x2::Dark)
        .build();
    Some(picture + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairing_ticket_is_drawn_as_a_qr_code() {
        let picture = draw(&format!("palyra-ticket.{}", "A".repeat(200))).unwrap();
        let widths: std::collections::BTreeSet<usize> =
            picture.lines().map(|line| line.chars().count()).collect();
        assert_eq!(widths.len(), 1, "every line is as wide");
        assert!(picture.chars().all(|c| matches!(c, '█' | '▀' | '▄' | ' ' | '\n')));
        assert!(draw(&"A".repeat(5_000)).is_none());
    }

    #[test]
    fn new_ticket_overwrites_a_file_only_if_it_holds_a_ticket() {
        let folder = std::env::temp_dir().join(format!("palyra-ticket-{}", palyra_client::new_ulid()));
        std::fs::create_dir(&folder).unwrap();
        let path = folder.join("web-1.ticket");
        assert!(Destination::reserve(&path).is_ok());
        assert_eq!(
            std::fs::read_dir(&folder).unwrap().count(),
            0,
            "nothing came, nothing is left"
        );
        for text in ["palyra-ticket.old", "palyra-ticket.new"] {
            Destination::reserve(&path).unwrap().fill(text).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), format!("{text}\n"));
        }
        let link = folder.join("link");
        std::os::unix::fs::symlink("web-1.ticket", &link).unwrap();
        Destination::reserve(&link)
            .unwrap()
            .fill("palyra-ticket.linked")
            .unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "palyra-ticket.linked\n");
        assert!(link.is_symlink());
        std::fs::remove_file(link).unwrap();
        std::fs::write(&path, "notes").unwrap();
        assert_eq!(Destination::reserve(&path).err().unwrap().exit_code(), 11);
        assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 1);
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
