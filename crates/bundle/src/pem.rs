//! Finds private keys in PEM or OpenSSH format, so that `pack` does not publish them to every node.

use std::io::{self, Read};

/// Files are read in pieces of this size.
const PIECE: u64 = 1 << 20;
/// Each piece repeats this much of the one before. An RSA key of 16384 bits takes 25 KiB in UTF-16.
const OVERLAP: usize = 64 << 10;

/// Whether a file is source code or documentation. Libraries have complete keys there, as examples and for tests.
pub(crate) fn is_source(name: &str) -> bool {
    let known = "py pyi js mjs cjs ts map rb pl pm php go rs java c h md rst html METADATA PKG-INFO";
    known
        .split(' ')
        .any(|suffix| name.rsplit('.').next() == Some(suffix))
}

/// Whether a text file has a private key anywhere. Binary files are skipped, because TLS libraries embed test keys.
pub(crate) fn has_key(from: &mut dyn Read) -> io::Result<bool> {
    let mut bytes = Vec::new();
    let mut count = from.take(PIECE).read_to_end(&mut bytes)?;
    let is_utf16 = matches!(bytes[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    if !is_utf16 && bytes[..count.min(512)].contains(&0) {
        return Ok(false);
    }
    while count > 0 {
        if is_utf16 {
            bytes.retain(|byte| *byte != 0);
        }
        let text = String::from_utf8_lossy(&bytes);
        if text.split("-----BEGIN ").skip(1).any(is_key) {
            return Ok(true);
        }
        bytes.drain(..bytes.len().saturating_sub(OVERLAP));
        count = from.take(PIECE).read_to_end(&mut bytes)?;
    }
    Ok(false)
}

/// Whether the text after `-----BEGIN ` is a complete private key, and not a mention or a shortened example.
fn is_key(block: &str) -> bool {
    let block = block
        .split_once("-----END ")
        .and_then(|(before_end, _)| before_end.split_once("-----"));
    let Some((label, body)) = block.filter(|(label, _)| label.contains("PRIVATE KEY")) else {
        return false;
    };
    // JSON and .env files escape the line ends. Lines with a colon are headers.
    let body = body.replace("\\n", "\n").replace("\\r", "").replace("\\/", "/");
    let lines = body.split(['\n', '\r']).filter(|line| !line.contains(':'));
    let words = lines.flat_map(|line| line.trim_start_matches([' ', '#']).split_whitespace());
    let data: String = words.collect();
    // Unless it is encrypted, a key starts with a DER sequence or with `openssh-key-v1`. Ed25519 is the shortest.
    let is_opaque = body.contains("ENCRYPTED") || label.starts_with("PGP");
    (is_opaque || data.starts_with('M') || data.starts_with("b3BlbnNzaC1rZXktdjE"))
        && data.len() >= 64
        && data
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+/=".contains(c))
}
