//! The table of a job's or rollout's files, with links that download them.

use palyra_proto::blob::v1::{FileRef, Holder};
use palyra_proto::files::v1::JobFiles;

use crate::view::{Row, Section, Span, because, mono, quiet, row, text, time};
use crate::words::size;

fn file_row(role: &str, file: &FileRef, holder: &Holder) -> Row {
    let (digest, Holder { kind, id }) = (&file.digest, holder);
    let url = format!("../v1/blobs/{digest}/content?holder.kind={kind}&holder.id={id}");
    // A viewer gets no digests.
    let name = match digest.is_empty() {
        true => text(&file.name),
        false => Span::Download(url, file.name.clone(), file.name.clone()),
    };
    row![format!("{role}/{}", file.name);
        [name],
        [text(role)],
        [text(size(file.size))],
        [mono(digest.get(..16).unwrap_or_default())],
    ]
}

/// Returns the section, or `None` if there is nothing to show.
pub(super) fn section(files: Option<&JobFiles>) -> Option<Section> {
    let files = files?;
    let mut rows = Vec::new();
    for (role, listed, holder) in [
        ("input", &files.inputs, &files.input_holder),
        ("output", &files.outputs, &files.output_holder),
    ] {
        let holder = holder.clone().unwrap_or_default();
        rows.extend(listed.iter().map(|file| file_row(role, file, &holder)));
    }
    let expires = files.expires_at_ms != 0 && !rows.is_empty();
    let aside = vec![
        because(&files.error),
        quiet("expire").when(expires),
        time(files.expires_at_ms).when(expires),
    ];
    let is_shown = !rows.is_empty() || !files.error.is_empty();
    is_shown.then(|| Section::table("Files", &["Name", "Role", "Size", "SHA-256~"], rows).aside(aside))
}

/// The section with a rollout's inputs.
pub(super) fn of_rollout(id: &str, inputs: &[FileRef]) -> Option<Section> {
    let (kind, id) = ("rollout".to_owned(), id.to_owned());
    section(Some(&JobFiles {
        inputs: inputs.to_vec(),
        input_holder: Some(Holder { kind, id }),
        ..JobFiles::default()
    }))
}
