//! Builds keys, signatures and archives without the crate's writers, so that tests can make invalid ones.

use std::path::Path;

use aws_lc_rs::digest::{SHA512, digest as hash};
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use palyra_bundle::{
    Archive, Bundle, FORMAT, FileEntry, Files, Head, Manifest, Mode, NAMESPACE, Rules, Scratch, Source,
    Store, Trust, Verified, digest,
};
use proptest::test_runner::{Config, RngSeed};
use tar::{EntryType, Header};

/// The settings of the property tests. `PROPTEST_RNG_SEED` selects other cases.
pub(crate) fn seeded(cases: u32) -> Config {
    let default = Config::default();
    Config {
        cases: cases.max(default.cases),
        failure_persistence: None,
        rng_seed: match default.rng_seed {
            RngSeed::Random => RngSeed::Fixed(1),
            chosen => chosen,
        },
        ..default
    }
}

/// Encodes strings in the SSH wire format.
pub(crate) fn wire(fields: &[&[u8]]) -> Vec<u8> {
    let encode = |field: &&[u8]| [&(field.len() as u32).to_be_bytes()[..], field].concat();
    fields.iter().flat_map(encode).collect()
}

pub(crate) fn armor(bytes: &[u8]) -> String {
    format!(
        "-----BEGIN SSH SIGNATURE-----\n{}\n-----END SSH SIGNATURE-----\n",
        STANDARD.encode(bytes)
    )
}

/// Returns the bytes of an SSH signature. `sign` returns the signature's value for the bytes that it is given.
pub(crate) fn sshsig(
    key: &[u8],
    namespace: &str,
    message: &[u8],
    sign: impl Fn(&[u8]) -> Vec<u8>,
) -> Vec<u8> {
    let namespace = namespace.as_bytes();
    let signed = [
        &b"SSHSIG"[..],
        &wire(&[namespace, b"", b"sha512", hash(&SHA512, message).as_ref()]),
    ]
    .concat();
    [
        &b"SSHSIG\0\0\0\x01"[..],
        &wire(&[key, namespace, b"", b"sha512", &sign(&signed)]),
    ]
    .concat()
}

/// An Ed25519 key.
pub(crate) struct Key(pub(crate) Ed25519KeyPair);

impl Key {
    pub(crate) fn new(seed: u8) -> Key {
        Key(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap())
    }

    fn encoded(&self) -> Vec<u8> {
        wire(&[b"ssh-ed25519", self.0.public_key().as_ref()])
    }

    pub(crate) fn line(&self) -> String {
        format!("ssh-ed25519 {}", STANDARD.encode(self.encoded()))
    }

    /// An entry of a list of trusted keys.
    pub(crate) fn entry(&self, name: &str) -> String {
        format!(
            "[[key]]\npublic_key = \"{}\"\nbundles = [\"{name}\"]\n",
            self.line()
        )
    }

    pub(crate) fn raw(&self, namespace: &str, message: &[u8]) -> Vec<u8> {
        sshsig(&self.encoded(), namespace, message, |signed| {
            wire(&[b"ssh-ed25519", self.0.sign(signed).as_ref()])
        })
    }

    pub(crate) fn sign(&self, message: &[u8]) -> String {
        armor(&self.raw(NAMESPACE, message))
    }
}

/// Returns one tar entry, with any path.
pub(crate) fn entry(path: &str, kind: EntryType, mode: u32, content: &[u8]) -> Vec<u8> {
    let mut header = Header::new_ustar();
    header.as_mut_bytes()[..path.len()].copy_from_slice(path.as_bytes());
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(content.len() as u64);
    header.set_cksum();
    let mut bytes = [header.as_bytes(), content].concat();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

pub(crate) fn file(path: &str, content: &str) -> Vec<u8> {
    entry(path, EntryType::Regular, 0o644, content.as_bytes())
}

pub(crate) fn tar(entries: &[Vec<u8>]) -> Vec<u8> {
    [entries.concat(), vec![0; 1024]].concat()
}

/// Returns a manifest of `hello@1` that lists `files` and has the digest of `archive`, whatever that contains.
pub(crate) fn manifest(files: &[(&str, &str)], archive: &[u8]) -> Manifest {
    let describe = |(path, content): &(&str, &str)| FileEntry {
        path: (*path).to_owned(),
        size: content.len() as u64,
        digest: digest(content.as_bytes()),
        mode: Mode::Plain,
    };
    Manifest {
        format: FORMAT,
        name: "hello".to_owned(),
        version: "1".parse().unwrap(),
        description: String::new(),
        capabilities: String::new(),
        tools: String::new(),
        trial: None,
        services: Vec::new(),
        system_files: Vec::new(),
        settings: Rules::default(),
        archives: vec![Archive {
            platform: "any".to_owned(),
            gzip: archive.starts_with(&[0x1f, 0x8b]),
            digest: digest(archive),
            size: archive.len() as u64,
            files: files.iter().map(describe).collect(),
            links: Vec::new(),
        }],
    }
}

/// Returns a manifest and the archive that matches it.
pub(crate) fn honest(files: &[(&str, &str)]) -> (Manifest, Vec<u8>) {
    let entries: Vec<_> = files.iter().map(|(path, content)| file(path, content)).collect();
    let archive = tar(&entries);
    (manifest(files, &archive), archive)
}

/// Signs a manifest with a trusted key, and verifies it.
pub(crate) fn verified(manifest: &Manifest) -> palyra_bundle::Result<Verified> {
    let (key, bytes) = (Key::new(1), manifest.encode());
    Trust::parse(&(key.entry("*") + "services = true"))?
        .verify(&Head::new(bytes.clone(), vec![key.sign(&bytes)])?)
}

/// A source directory and the bundle file that is packed from it.
pub(crate) struct Author(pub(crate) tempfile::TempDir);

impl Author {
    pub(crate) fn with(files: &[(&str, &[u8])]) -> Author {
        let author = Author(tempfile::tempdir().unwrap());
        for (path, content) in files {
            let path = author.0.path().join("source").join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        author
    }

    pub(crate) fn read(&self, config: &str) -> palyra_bundle::Result<Source> {
        let dir = self.0.path().join("source");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("bundle.toml"), format!("name = 'hello'\n{config}")).unwrap();
        Source::read(&dir, None)
    }

    /// Packs the directory with this `bundle.toml`, and signs it with the first key.
    pub(crate) fn pack(&self, config: &str) -> Bundle {
        let out = self.0.path().join("out.bundle");
        let mut source = self.read(config).unwrap();
        let scratch = Scratch::beside(&out).unwrap();
        let signature = Key::new(1).sign(&source.pack(&scratch).unwrap());
        source.write(vec![signature], &scratch, &out).unwrap();
        Bundle::open(&out).unwrap()
    }
}

/// Verifies a head with a list in which the first key has these grants.
pub(crate) fn granted(head: &Head, grants: &str) -> palyra_bundle::Result<Verified> {
    Trust::parse(&(Key::new(1).entry("*") + grants))?.verify(head)
}

/// Installs a version of `hello` with one file into the store in `dir`.
pub(crate) fn install(dir: &Path, version: &str, content: &str) -> palyra_bundle::Result<()> {
    let (mut manifest, archive) = honest(&[("file", content)]);
    manifest.version = version.parse().unwrap();
    manifest.format += u32::from(manifest.oldest_agent().is_some());
    Store::open(dir)
        .install(
            &verified(&manifest)?,
            "any",
            Files::Archive(&mut archive.as_slice()),
            None,
        )
        .map(drop)
}
