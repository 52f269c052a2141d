//! Encrypts a copy of saved data as a stream: [`Encryptor`] and [`Decryptor`].
//!
//! The file is [`MAGIC`], a random salt, and pieces in AES-256-GCM. Their key is the HMAC-SHA-256 of that header, so no
//! two copies share one. A piece's nonce is its number. Every piece but the last has [`PIECE`] bytes, so a file that
//! was cut anywhere does not decrypt.

use std::io::{self, Read, Write};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hmac;

/// The key of one machine's copies of one bundle.
pub type Key = [u8; 32];

const MAGIC: &[u8] = b"palyra saved data 1\n";
const SALT: usize = 32;
const PIECE: usize = 64 << 10;
const TAG: usize = 16;

/// The key of one copy, and the number of its next piece.
struct Pieces {
    key: LessSafeKey,
    next: u64,
}

impl Pieces {
    fn new(key: &Key, header: &[u8]) -> io::Result<Pieces> {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), header);
        let key = UnboundKey::new(&AES_256_GCM, derived.as_ref()).map_err(io::Error::other)?;
        Ok(Pieces {
            key: LessSafeKey::new(key),
            next: 0,
        })
    }

    fn take_nonce(&mut self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&self.next.to_be_bytes());
        self.next += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Encrypts what is written to it.
pub(super) struct Encryptor<W> {
    to: W,
    pieces: Pieces,
    piece: Vec<u8>,
}

impl<W: Write> Encryptor<W> {
    pub(super) fn new(mut to: W, key: &Key) -> io::Result<Encryptor<W>> {
        let mut salt = [0; SALT];
        aws_lc_rs::rand::fill(&mut salt).map_err(io::Error::other)?;
        let header = [MAGIC, &salt].concat();
        to.write_all(&header)?;
        Ok(Encryptor {
            to,
            pieces: Pieces::new(key, &header)?,
            piece: Vec::new(),
        })
    }

    fn write_piece(&mut self) -> io::Result<()> {
        let mut piece = std::mem::take(&mut self.piece);
        let nonce = self.pieces.take_nonce();
        let sealed = self
            .pieces
            .key
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut piece);
        sealed.map_err(io::Error::other)?;
        self.to.write_all(&piece)
    }

    /// Writes the last piece, which may be empty.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.write_piece()?;
        Ok(self.to)
    }
}

impl<W: Write> Write for Encryptor<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PIECE - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        if self.piece.len() == PIECE {
            self.write_piece()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Reads the gzipped archive in a copy. It returns only bytes that it has authenticated.
pub struct Decryptor<R> {
    from: R,
    pieces: Pieces,
    piece: io::Cursor<Vec<u8>>,
    has_last_piece: bool,
}

impl<R: Read> Decryptor<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// The file is not a copy of a format that this release knows.
    pub fn new(mut from: R, key: &Key) -> io::Result<Decryptor<R>> {
        let mut header = [0; MAGIC.len() + SALT];
        if from.read_exact(&mut header).is_err() || !header.starts_with(MAGIC) {
            return Err(io::Error::other(
                "it is not saved data, or a later release has written it",
            ));
        }
        Ok(Decryptor {
            from,
            pieces: Pieces::new(key, &header)?,
            piece: io::Cursor::default(),
            has_last_piece: false,
        })
    }

    fn read_piece(&mut self) -> io::Result<()> {
        let mut piece = Vec::with_capacity(PIECE + TAG);
        (&mut self.from)
            .take((PIECE + TAG) as u64)
            .read_to_end(&mut piece)?;
        let nonce = self.pieces.take_nonce();
        let opened = self.pieces.key.open_in_place(nonce, Aad::empty(), &mut piece);
        let length = opened
            .map_err(|_| io::Error::other("it is damaged or incomplete, or has another key"))?
            .len();
        piece.truncate(length);
        self.has_last_piece = length < PIECE;
        self.piece = io::Cursor::new(piece);
        Ok(())
    }
}

impl<R: Read> Read for Decryptor<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.piece.position() == self.piece.get_ref().len() as u64 && !self.has_last_piece {
            self.read_piece()?;
        }
        self.piece.read(into)
    }
}
