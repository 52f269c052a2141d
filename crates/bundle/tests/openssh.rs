//! Cross-checks signatures with `ssh-keygen` in both directions.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output};

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use palyra_bundle::{NAMESPACE, PublicKey, Scratch, Signature, code, sign};

use crate::kit::{Key, armor, sshsig, wire};

fn is_missing(test: &str) -> bool {
    let missing = Command::new("ssh-keygen").arg("-?").output().is_err();
    if missing {
        let _ = writeln!(std::io::stdout(), "skipped: {test}: ssh-keygen is not installed");
    }
    missing
}

/// Runs `ssh-keygen` in `dir`, with the file `message` on its standard input.
fn keygen(dir: &Path, arguments: &str) -> Output {
    let words = arguments.split(' ').map(|word| word.trim_matches('"'));
    let message = File::open(dir.join("message")).unwrap();
    Command::new("ssh-keygen")
        .args(words)
        .current_dir(dir)
        .stdin(message)
        .output()
        .unwrap()
}

/// Returns the verdict of both implementations, which must agree.
fn both_accept(dir: &Path, signature: &str, message: &[u8]) -> bool {
    let parsed = Signature::parse(signature).unwrap();
    fs::write(dir.join("message"), message).unwrap();
    fs::write(dir.join("signature"), signature).unwrap();
    fs::write(dir.join("signers"), format!("author {}\n", parsed.key())).unwrap();
    let theirs = keygen(
        dir,
        "-Y verify -f signers -I author -n palyra-bundle -s signature",
    );
    let accepted = parsed.verify(message).is_ok();
    assert_eq!(accepted, theirs.status.success(), "{}: {theirs:?}", parsed.key());
    assert!(!accepted || String::from_utf8_lossy(&theirs.stdout).contains(&parsed.key().fingerprint()));
    accepted
}

#[test]
fn signatures_of_ssh_keygen_get_the_same_verdict_from_both() {
    if is_missing("signatures_of_ssh_keygen_get_the_same_verdict_from_both") {
        return;
    }
    for kind in [
        "ed25519",
        "ecdsa -b 256",
        "ecdsa -b 384",
        "ecdsa -b 521",
        "rsa -b 2048",
        "rsa -b 1024",
    ] {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        fs::write(dir.join("message"), "manifest").unwrap();
        assert!(
            keygen(dir, &format!("-q -t {kind} -N \"\" -f key"))
                .status
                .success()
        );
        let signed = sign(
            b"manifest",
            &dir.join("key"),
            &Scratch::beside(&dir.join("out")).unwrap(),
        );
        let key = fs::read_to_string(dir.join("key.pub"))
            .unwrap()
            .parse::<PublicKey>();
        if kind.ends_with("1024") {
            assert!(signed.unwrap_err().code == code::SIGNING && key.unwrap_err().contains("2048"));
            continue;
        }
        let signature = signed.unwrap();
        assert_eq!(Signature::parse(&signature).unwrap().key(), &key.unwrap());
        assert!(!both_accept(dir, &signature, b"manifesu"));
        assert!(both_accept(dir, &signature, b"manifest"));
        for (options, expected) in [("-n git", false), ("-n palyra-bundle -O hashalg=sha256", true)] {
            let signature =
                String::from_utf8(keygen(dir, &format!("-Y sign -f key {options}")).stdout).unwrap();
            assert_eq!(
                both_accept(dir, &signature, b"manifest"),
                expected,
                "{kind} {options}"
            );
        }
    }
}

/// Signs as a FIDO token does. `sign` returns the inner signature.
fn token(kind: &str, public: &[&[u8]], sign: impl Fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let key = [wire(&[kind.as_bytes()]), wire(public), wire(&[b"ssh:"])].concat();
    let flags_and_counter = [1, 0, 0, 0, 7];
    sshsig(&key, NAMESPACE, b"manifest", |signed| {
        let (application, message) = (digest(&SHA256, b"ssh:"), digest(&SHA256, signed));
        let value = sign(&[application.as_ref(), &flags_and_counter[..], message.as_ref()].concat());
        [wire(&[kind.as_bytes(), &value]), flags_and_counter.to_vec()].concat()
    })
}

fn integer(bytes: &[u8]) -> Vec<u8> {
    let bytes = &bytes[bytes.iter().position(|byte| *byte != 0).unwrap()..];
    [&[0][..usize::from(bytes[0] >= 0x80)], bytes].concat()
}

#[test]
fn ssh_keygen_accepts_our_test_signatures_and_those_of_emulated_tokens() {
    if is_missing("ssh_keygen_accepts_our_test_signatures_and_those_of_emulated_tokens") {
        return;
    }
    let (edwards, nist) = (
        Key::new(1),
        EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap(),
    );
    let dir = tempfile::tempdir().unwrap();
    for mut bytes in [
        edwards.raw(NAMESPACE, b"manifest"),
        token(
            "sk-ssh-ed25519@openssh.com",
            &[edwards.0.public_key().as_ref()],
            |data| edwards.0.sign(data).as_ref().to_vec(),
        ),
        token(
            "sk-ecdsa-sha2-nistp256@openssh.com",
            &[b"nistp256", nist.public_key().as_ref()],
            |data| {
                let pair = nist.sign(&aws_lc_rs::rand::SystemRandom::new(), data).unwrap();
                wire(&[&integer(&pair.as_ref()[..32]), &integer(&pair.as_ref()[32..])])
            },
        ),
    ] {
        assert!(both_accept(dir.path(), &armor(&bytes), b"manifest"));
        *bytes.last_mut().unwrap() ^= 1;
        assert!(!both_accept(dir.path(), &armor(&bytes), b"manifest"));
    }
}

#[test]
fn reserved_field_of_a_signature_is_ignored() {
    if is_missing("reserved_field_of_a_signature_is_ignored") {
        return;
    }
    let mut bytes = Key::new(1).raw(NAMESPACE, b"manifest");
    let empty = wire(&[NAMESPACE.as_bytes(), b""]);
    let at = bytes.windows(empty.len()).position(|it| it == empty).unwrap();
    bytes.splice(at..at + empty.len(), wire(&[NAMESPACE.as_bytes(), b"later"]));
    let dir = tempfile::tempdir().unwrap();
    assert!(both_accept(dir.path(), &armor(&bytes), b"manifest"));
    assert!(!both_accept(dir.path(), &armor(&bytes), b"altered"));
}
