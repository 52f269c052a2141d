//! `palyra pairing ticket`: a code as text, as a picture to be scanned, or as a file for the machine.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use palyra_client::Class;
use palyra_client::context::write_private;
use palyra_host::files::{Folder, Mode, Replacement};
use palyra_pki::Ticket as Text;
use palyra_proto::pairing::v1::MintTicketRequest;

use super::view::{CodeView, MintedTicket};
use super::{Mint, lost_secret, namesake};
use crate::failure::{Failure, Result};
use crate::output::note;
use crate::session::{Global, Session};

/// What the next person does.
const THEN: &str = "palyra pairing ls, compare the check digits, and: palyra pairing approve ID --sas DIGITS";

/// A ticket, and where it goes.
#[derive(Debug, Args)]
pub(crate) struct Ticket {
    #[command(flatten)]
    mint: Mint,
    /// Write the ticket to a file that only you can read, and not to the screen; an older ticket there is replaced
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

/// Makes a ticket. A place that cannot take it is found out before there is one.
pub(super) async fn run(global: &Global, session: &Session, ticket: Ticket) -> Result {
    let place = ticket.file.as_deref().map(Place::reserve).transpose()?;
    namesake::warn(&session.client, &ticket.mint.name, "").await;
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
    let expires = ("expires", view.expires_at.told(palyra_client::wall_ms()));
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
    let minted = MintedTicket {
        ticket: answer.ticket,
        code: view,
    };
    if out.format.is_table() {
        match draw(&minted.ticket) {
            Some(picture) => out.write(&picture)?,
            None => note("the ticket is too long for a picture; use the text"),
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

/// Where a ticket is to be written, and can be.
struct Place<'a> {
    path: &'a Path,
}

impl Place<'_> {
    fn reserve(path: &Path) -> Result<Place<'_>> {
        check_replaceable(path)?;
        Replacement::begin(path, Mode::Secret, Folder::Any)
            .map_err(|error| Failure::file("write", path, &error))?;
        Ok(Place { path })
    }

    fn fill(self, ticket: &str) -> Result {
        Ok(write_private(self.path, format!("{ticket}\n").as_bytes())?)
    }
}

/// Only an older ticket may be lost.
fn check_replaceable(path: &Path) -> Result {
    let mut start = Vec::new();
    let read = File::open(path).and_then(|file| file.take(Text::PREFIX.len() as u64).read_to_end(&mut start));
    match read {
        Ok(_) if start.is_empty() || start == Text::PREFIX.as_bytes() => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(_) => Err(Failure::local(
            Class::Conflict,
            format!("{} exists and holds no ticket", path.display()),
            "choose another file",
        )),
        Err(error) => Err(Failure::file("read", path, &error)),
    }
}

/// The text as a QR code in half blocks. Light on dark: most terminals are dark, and scanners take both.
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
    fn a_ticket_becomes_a_picture_of_half_blocks() {
        let picture = draw(&format!("palyra-ticket.{}", "A".repeat(200))).unwrap();
        let widths: std::collections::BTreeSet<usize> =
            picture.lines().map(|line| line.chars().count()).collect();
        assert_eq!(widths.len(), 1, "every line is as wide");
        assert!(picture.chars().all(|c| matches!(c, '█' | '▀' | '▄' | ' ' | '\n')));
        assert!(draw(&"A".repeat(5_000)).is_none());
    }

    #[test]
    fn a_file_loses_nothing_but_an_older_ticket() {
        let folder = std::env::temp_dir().join(format!("palyra-ticket-{}", palyra_client::new_ulid()));
        std::fs::create_dir(&folder).unwrap();
        let path = folder.join("web-1.ticket");
        assert!(Place::reserve(&path).is_ok());
        assert_eq!(
            std::fs::read_dir(&folder).unwrap().count(),
            0,
            "nothing came, nothing is left"
        );
        for text in ["palyra-ticket.old", "palyra-ticket.new"] {
            Place::reserve(&path).unwrap().fill(text).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), format!("{text}\n"));
        }
        let link = folder.join("link");
        std::os::unix::fs::symlink("web-1.ticket", &link).unwrap();
        Place::reserve(&link)
            .unwrap()
            .fill("palyra-ticket.linked")
            .unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "palyra-ticket.linked\n");
        assert!(link.is_symlink());
        std::fs::remove_file(link).unwrap();
        std::fs::write(&path, "notes").unwrap();
        assert_eq!(Place::reserve(&path).err().unwrap().exit_code(), 11);
        assert_eq!(std::fs::read_dir(&folder).unwrap().count(), 1);
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
