//! Contexts, as in kubectl: named entries that hold a cluster's endpoints and the operator's credential for it.
//!
//! [`Contexts`] is the file of all contexts. Callers read the environment and pass it in (see [`home`]). Credentials
//! are readable only by their owner. Each change happens under a lock and is installed by a rename, so a crash or a
//! concurrent command never loses a context. A credential that may have copies elsewhere is marked as such.

mod api;

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use api::ApiSettings;
use palyra_host::files::{self, Folder, Mode, make_dir, open_append, replace};
pub use palyra_host::text::{decode as decode_text, read as read_text};

use palyra_pki::Credential;
use serde::{Deserialize, Serialize};

use crate::error::{Class, Error};

/// The name of the file that lists all contexts.
pub const FILE: &str = "contexts.toml";
const LOCK: &str = "contexts.lock";
const CREDENTIALS: &str = "credentials";
const CLAIM_TRIES: u32 = 100;
const CLAIM_PAUSE: Duration = Duration::from_millis(50);
const NAME_MAX: usize = 64;
/// The text of the marker file that says a credential may have been copied to other machines.
const COPIED: &str =
    "This credential came as a file that may be in use elsewhere: palyra renews it when asked only.\n";

/// The endpoints and the credential with which an operator reaches one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Context {
    /// The cluster's id.
    pub cluster_id: String,
    /// The `host:port` of each replica's listener for operators.
    pub endpoints: Vec<String>,
    /// The path of the credential file, either absolute or relative to the contexts directory.
    pub credential: PathBuf,
    /// When the endpoints were last compared with the cluster's own list, in milliseconds since the Unix
    /// epoch.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub learned_at_ms: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature is serde's")]
fn is_zero(value: &u64) -> bool {
    *value == 0
}

/// All contexts of an operator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The name of the default context.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// The contexts, by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, Context>,
}

/// Returns the contexts directory: `palyra_home`, or `palyra` under `xdg_config`, or `~/.config/palyra`.
///
/// # Errors
/// [`Class::Invalid`] if none of the three paths is set.
pub fn home(
    palyra_home: Option<PathBuf>,
    xdg_config: Option<PathBuf>,
    user_home: Option<PathBuf>,
) -> Result<PathBuf, Error> {
    let set = |path: Option<PathBuf>| path.filter(|path| !path.as_os_str().is_empty());
    set(palyra_home)
        .or_else(|| set(xdg_config).map(|path| path.join("palyra")))
        .or_else(|| set(user_home).map(|path| path.join(".config/palyra")))
        .ok_or_else(|| {
            let message = "neither PALYRA_HOME nor HOME is set, so there is no directory for contexts";
            Error::local(
                Class::Invalid,
                message,
                "set PALYRA_HOME to a directory that you own",
            )
        })
}

impl Contexts {
    /// Reads the contexts in `home`. Returns no contexts if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn load(home: &Path) -> Result<Contexts, Error> {
        let path = home.join(FILE);
        let text = match read_text(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Contexts::default()),
            Err(error) => return Err(file_error("read", &path, &error)),
        };
        toml::from_str(&text).map_err(|error| {
            let cause = palyra_host::text::explain(error.message(), &text, error.span());
            let message = format!("{} is not a contexts file: {cause}", path.display());
            Error::local(
                Class::Invalid,
                message,
                "repair or move it, then: palyra context add NAME --credential FILE",
            )
        })
    }

    /// Applies `change` to the contexts in `home` under a lock. Writes nothing if `change` fails.
    ///
    /// # Errors
    /// Fails if `change` fails, or the file cannot be read or written.
    pub fn update<T>(
        home: &Path,
        change: impl FnOnce(&mut Contexts) -> Result<T, Error>,
    ) -> Result<T, Error> {
        make_dir(home, 0o700, Folder::Config).map_err(|error| file_error("create", home, &error))?;
        let path = home.join(LOCK);
        let lock = open_append(&path, Folder::Config).map_err(|error| file_error("open", &path, &error))?;
        lock.lock().map_err(|error| file_error("lock", &path, &error))?;
        let mut contexts = Contexts::load(home)?;
        let answer = change(&mut contexts)?;
        let text = toml::to_string(&contexts).map_err(|error| {
            Error::local(Class::Internal, format!("contexts can't be written: {error}"), "")
        })?;
        put(&home.join(FILE), text.as_bytes(), Mode::Initial(0o600))?;
        Ok(answer)
    }

    /// Returns the context called `name`, or else the current context, or else the only one.
    ///
    /// # Errors
    /// [`Class::NotFound`] if there is no such context, and [`Class::Invalid`] if no single context is implied.
    pub fn select(&self, name: Option<&str>) -> Result<(&str, &Context), Error> {
        let wanted = name.or(self.current.as_deref());
        let found = match wanted {
            Some(name) => self.contexts.get_key_value(name),
            None if self.contexts.len() == 1 => self.contexts.iter().next(),
            None => None,
        };
        if let Some((name, context)) = found {
            return Ok((name.as_str(), context));
        }
        let names: Vec<&str> = self.contexts.keys().map(String::as_str).collect();
        Err(match (wanted, names.is_empty()) {
            (Some(name), _) => Error::local(
                Class::NotFound,
                format!("there is no context {name:?}"),
                "palyra context ls",
            ),
            (None, true) => Error::local(
                Class::Invalid,
                "no cluster is known here: there is no context",
                "create a cluster: palyra cluster init --data-dir DIR --name r1\n        \
                 or add a credential: palyra context add NAME --credential FILE",
            ),
            (None, false) => Error::local(
                Class::Invalid,
                format!(
                    "there are several contexts and none is current: {}",
                    names.join(", ")
                ),
                "palyra context use NAME, or name one: --context NAME",
            ),
        })
    }

    /// Adds a context and stores its credential in the contexts directory. The context becomes current if it is the
    /// first one or `make_current` is set.
    ///
    /// # Errors
    /// [`Class::Conflict`] if the name is taken and `replace` is not set. Also fails if a file cannot be written.
    pub fn add(home: &Path, name: &str, credential: &Credential, options: Adding) -> Result<Context, Error> {
        check_name(name)?;
        let json = credential.to_json().map_err(|error| {
            Error::local(
                Class::Invalid,
                format!("the credential can't be written: {error}"),
                "",
            )
        })?;
        Contexts::update(home, |contexts| {
            if contexts.contexts.contains_key(name) && !options.replace {
                let next = format!("choose another name, or remove it first: palyra context rm {name}");
                return Err(Error::local(
                    Class::Conflict,
                    format!("context {name:?} already exists"),
                    next,
                ));
            }
            let relative = Path::new(CREDENTIALS).join(format!("{name}.json"));
            let folder = home.join(CREDENTIALS);
            make_dir(&folder, 0o700, Folder::Config)
                .map_err(|error| file_error("create", &folder, &error))?;
            put(&home.join(&relative), json.as_bytes(), Mode::Secret)?;
            remove(&copied_mark(&home.join(&relative)))?;
            remove(&restored_mark(&home.join(&relative)))?;
            let endpoints = options.endpoints.unwrap_or_else(|| credential.endpoints.clone());
            let cluster_id = credential.cluster_id.clone();
            let context = Context {
                cluster_id,
                endpoints,
                credential: relative,
                learned_at_ms: 0,
            };
            contexts.contexts.insert(name.to_owned(), context.clone());
            if options.make_current || contexts.current.is_none() {
                contexts.current = Some(name.to_owned());
            }
            Ok(context)
        })
    }

    /// Removes a context, and also its credential if that is stored in the contexts directory.
    ///
    /// # Errors
    /// [`Class::NotFound`] if no context has that name.
    pub fn remove(home: &Path, name: &str) -> Result<Context, Error> {
        let removed = Contexts::update(home, |contexts| {
            let missing = || {
                Error::local(
                    Class::NotFound,
                    format!("there is no context {name:?}"),
                    "palyra context ls",
                )
            };
            let removed = contexts.contexts.remove(name).ok_or_else(missing)?;
            if contexts.current.as_deref() == Some(name) {
                contexts.current = None;
            }
            Ok(removed)
        })?;
        if removed.credential.is_relative() {
            let path = home.join(&removed.credential);
            remove(&path)?;
            remove(&copied_mark(&path))?;
            remove(&restored_mark(&path))?;
            remove(&removed.api_path(home))?;
            removed.set_login_token(home, None)?;
        }
        Ok(removed)
    }
}

/// The options of [`Contexts::add`].
#[derive(Debug, Clone, Default)]
pub struct Adding {
    /// The cluster's endpoints. Default: the endpoints in the credential.
    pub endpoints: Option<Vec<String>>,
    /// Whether to replace an existing context with the same name.
    pub replace: bool,
    /// Whether to make the new context the current one.
    pub make_current: bool,
}

impl Context {
    /// Returns the path of the credential file.
    #[must_use]
    pub fn credential_path(&self, home: &Path) -> PathBuf {
        home.join(&self.credential)
    }

    /// Returns the id of the new cluster, if this context was created by a restore or recovery. [`Context::cluster_id`]
    /// remains the id of the original cluster.
    #[must_use]
    pub fn restored_as(&self, home: &Path) -> Option<String> {
        let id = fs::read_to_string(restored_mark(&self.credential_path(home))).ok()?;
        Some(id.trim().to_owned())
    }

    /// Records the id of the restored or recovered cluster that this context was created for.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn note_restored_as(&self, home: &Path, id: &str) -> Result<(), Error> {
        put(
            &restored_mark(&self.credential_path(home)),
            id.as_bytes(),
            Mode::Initial(0o600),
        )
    }

    /// Reads the context's credential.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is accessible to other users, or is not a credential.
    pub fn credential(&self, home: &Path) -> Result<Credential, Error> {
        if self.is_for_tokens() {
            let next = "run `palyra login`, set PALYRA_TOKEN, or: palyra context add NAME --credential FILE";
            return Err(Error::local(
                Class::Denied,
                "this context has no credential",
                next,
            ));
        }
        read_credential(&self.credential_path(home))
    }

    /// Returns whether copies of the credential may be in use elsewhere. If so, it must not be renewed automatically,
    /// because renewal would invalidate those copies.
    #[must_use]
    pub fn may_have_copies(&self, home: &Path) -> bool {
        copied_mark(&self.credential_path(home)).exists()
    }

    /// Records whether copies of the credential may be in use elsewhere.
    ///
    /// # Errors
    /// Fails if the contexts directory cannot be written.
    pub fn note_copies(&self, home: &Path, possible: bool) -> Result<(), Error> {
        let mark = copied_mark(&self.credential_path(home));
        if possible {
            put(&mark, COPIED.as_bytes(), Mode::Initial(0o600))
        } else {
            remove(&mark)
        }
    }
}

/// The path of the file that marks a credential as copied. A key in [`FILE`] would break older releases.
fn copied_mark(credential: &Path) -> PathBuf {
    credential.with_extension("copied")
}

/// The path of the file that holds the restored cluster's id. A key in [`FILE`] would break older releases.
fn restored_mark(credential: &Path) -> PathBuf {
    credential.with_extension("restored")
}

/// An exclusive lock on a credential file, released on drop. Without it, two commands that each read the file, call the
/// cluster and write the file could undo each other's changes.
#[derive(Debug)]
pub struct Claim {
    _lock: File,
}

/// Waits for the exclusive lock on the credential in `path`.
///
/// # Errors
/// [`Class::Conflict`] if another command holds it for five seconds. Also fails if the lock file cannot be opened.
pub async fn claim(path: &Path) -> Result<Claim, Error> {
    let lock = path.with_extension("lock");
    let file = open_append(&lock, Folder::Config).map_err(|error| file_error("open", &lock, &error))?;
    for _ in 0..CLAIM_TRIES {
        match file.try_lock() {
            Ok(()) => return Ok(Claim { _lock: file }),
            Err(TryLockError::WouldBlock) => tokio::time::sleep(CLAIM_PAUSE).await,
            Err(TryLockError::Error(error)) => return Err(file_error("lock", &lock, &error)),
        }
    }
    let message = format!("another command is changing {}", path.display());
    Err(Error::local(
        Class::Conflict,
        message,
        "wait for that command to finish, then retry",
    ))
}

/// Reads a credential file.
///
/// # Errors
/// [`Class::Denied`] if the file is unreadable, is accessible to other users, or is not a credential.
pub fn read_credential(path: &Path) -> Result<Credential, Error> {
    let refuse = |cause: String, next: String| {
        Error::local(
            Class::Denied,
            format!("the credential {}: {cause}", path.display()),
            next,
        )
    };
    let again = || "palyra context add NAME --credential FILE".to_owned();
    let unread = |error: std::io::Error| match error.kind() {
        ErrorKind::PermissionDenied => refuse(error.to_string(), ownership_hint(path)),
        ErrorKind::InvalidData => refuse(
            error.to_string(),
            "copy the original file again, unchanged".to_owned(),
        ),
        _ => refuse(error.to_string(), again()),
    };
    let metadata = fs::metadata(path).map_err(unread)?;
    if palyra_host::sys::is_exposed(path, &metadata) {
        let next = format!("chmod 600 {}", path.display());
        return Err(refuse("other users can read it".to_owned(), next));
    }
    let text = read_text(path).map_err(unread)?;
    Credential::from_json(&text).map_err(|error| refuse(error.to_string(), again()))
}

/// Validates a context name: 1 to 64 letters, digits, `.`, `-` or `_`, not starting with a dot.
///
/// # Errors
/// [`Class::Invalid`] if the name is not valid.
pub fn check_name(name: &str) -> Result<(), Error> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    if name.is_empty() || name.len() > NAME_MAX || name.starts_with('.') || !name.bytes().all(plain) {
        let next = "1 to 64 letters, digits, '.', '-', '_', not starting with a dot";
        return Err(Error::local(
            Class::Invalid,
            format!("{name:?} is not a valid context name"),
            next,
        ));
    }
    Ok(())
}

/// Atomically and durably writes a file that only its owner can read. An existing file keeps its owner, and a symbolic
/// link keeps pointing to it.
///
/// # Errors
/// Fails if the directory cannot be written, or the file belongs to another user.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    replace(path, bytes, Mode::Secret, Folder::Any).map_err(|error| file_error("write", path, &error))
}

/// Writes a settings file in the contexts directory `home`, creating the directory if needed. An existing file keeps
/// its owner and mode. A file that root creates belongs to the directory's owner.
///
/// # Errors
/// Fails if the directory cannot be created or written.
pub fn write_setting(home: &Path, name: &str, bytes: &[u8]) -> Result<(), Error> {
    make_dir(home, 0o700, Folder::Config).map_err(|error| file_error("make", home, &error))?;
    put(&home.join(name), bytes, Mode::Initial(0o600))
}

/// Atomically writes a file in the contexts directory.
fn put(path: &Path, bytes: &[u8], mode: Mode) -> Result<(), Error> {
    replace(path, bytes, mode, Folder::Config).map_err(|error| file_error("write", path, &error))
}

/// Removes a file if it exists.
fn remove(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error("remove", path, &error)),
        _ => Ok(()),
    }
}

fn file_error(verb: &str, path: &Path, error: &std::io::Error) -> Error {
    let message = format!("can't {verb} {}: {error}", path.display());
    let next = match error.kind() {
        ErrorKind::PermissionDenied => ownership_hint(path),
        _ => "check the directory's owner and the free disk space".to_owned(),
    };
    Error::local(Class::Internal, message, next)
}

/// Returns the hint for a file that the current user has no permission to use.
fn ownership_hint(path: &Path) -> String {
    let folder = files::folder_of(path).display();
    format!("check who owns it: ls -ld {} {folder}", path.display())
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn entry(endpoint: &str) -> Context {
        Context {
            cluster_id: "01ARZ3NDEKTSV4RRFFQ69G5FAV".to_owned(),
            endpoints: vec![endpoint.to_owned()],
            credential: PathBuf::from("credentials/x.json"),
            learned_at_ms: 0,
        }
    }

    #[test]
    fn context_changes_are_saved_in_files_that_only_the_owner_can_read() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join("deep/er");
        Contexts::update(&folder, |contexts| {
            contexts.contexts.insert("a".to_owned(), entry("h:1"));
            contexts.current = Some("a".to_owned());
            Ok(())
        })
        .unwrap();
        let read = Contexts::load(&folder).unwrap();
        assert_eq!(read.select(None).unwrap(), ("a", &entry("h:1")));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&folder.join(FILE)), mode(&folder)), (0o600, 0o700));
        let failed: Result<(), Error> = Contexts::update(&folder, |contexts| {
            contexts.contexts.clear();
            Err(Error::local(Class::Invalid, "no", ""))
        });
        assert!(failed.is_err());
        assert_eq!(
            Contexts::load(&folder).unwrap(),
            read,
            "a failed change leaves the file alone"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn credential_lock_is_exclusive() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("x.json");
        let first = claim(&path).await.unwrap();
        assert_eq!(claim(&path).await.unwrap_err().class, Class::Conflict);
        drop(first);
        claim(&path).await.unwrap();
    }

    #[test]
    fn selecting_a_context_fails_if_it_is_missing_or_ambiguous() {
        let mut contexts = Contexts::default();
        assert!(
            contexts
                .select(None)
                .unwrap_err()
                .message
                .contains("no cluster is known")
        );
        contexts.contexts.insert("a".to_owned(), entry("h:1"));
        assert_eq!(
            contexts.select(None).unwrap().0,
            "a",
            "the only one needs no name"
        );
        contexts.contexts.insert("b".to_owned(), entry("h:2"));
        assert!(contexts.select(None).unwrap_err().message.contains("a, b"));
        assert_eq!(contexts.select(Some("b")).unwrap().0, "b");
        let error = contexts.select(Some("c")).unwrap_err();
        assert_eq!((error.class, error.exit_code()), (Class::NotFound, 8));
    }

    #[test]
    fn corrupt_contexts_file_is_reported_and_not_overwritten() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join(FILE);
        for text in ["current = 3", "[contexts.a]\nwhat = 1", "\u{1}"] {
            fs::write(&path, text).unwrap();
            let error = Contexts::update(home.path(), |_| Ok(())).unwrap_err();
            assert!(error.message.contains("contexts.toml"), "{error}");
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn world_readable_credential_is_rejected() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("c.json");
        fs::write(&path, "{}").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let error = read_credential(&path).unwrap_err();
        assert!(error.next.contains("chmod 600"), "{error:?}");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let error = read_credential(&path).unwrap_err();
        assert_eq!(error.exit_code(), 3);
    }

    #[test]
    fn contexts_directory_prefers_palyra_home_then_xdg_config_then_home() {
        let path = |text: &str| Some(PathBuf::from(text));
        assert_eq!(home(path("/p"), path("/x"), path("/h")).unwrap(), Path::new("/p"));
        assert_eq!(
            home(path(""), path("/x"), path("/h")).unwrap(),
            Path::new("/x/palyra")
        );
        assert_eq!(
            home(None, None, path("/h")).unwrap(),
            Path::new("/h/.config/palyra")
        );
        assert!(home(None, None, None).is_err());
    }

    #[test]
    fn contexts_file_of_an_earlier_release_is_rewritten_unchanged() {
        let text = include_str!("../tests/golden/contexts.toml");
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join(FILE);
        fs::write(&path, text).unwrap();
        Contexts::update(home.path(), |contexts| {
            assert_eq!(contexts.select(None)?.0, "local");
            Ok(())
        })
        .unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
    }

    #[test]
    fn context_name_must_be_a_safe_file_name() {
        for bad in ["", ".x", "a/b", "..", "a b", &"x".repeat(65)] {
            assert!(check_name(bad).is_err(), "{bad:?}");
        }
        check_name("prod-1.eu_west").unwrap();
    }
}
