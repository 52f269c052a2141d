//! Finds Chromium's program, in the sandbox for a session and on the machine when the worker starts.
//!
//! The program is not part of the artifact digest, so that a security update does not quarantine the worker.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use crate::config::{Builtin, Config, Tool, bad};
use crate::sandbox::SYSTEM;
use crate::{Error, Kind, Result};

/// The variable in the tool's `env` that names the program.
pub(super) const VARIABLE: &str = "CHROMIUM";
/// The program on Debian, Alpine and Arch, on Fedora, on openSUSE, and in Google's package. The `chromium` in `PATH` is
/// usually a script that needs files which the sandbox hides.
const USUAL: [&str; 4] = [
    "/usr/lib/chromium/chromium",
    "/usr/lib64/chromium-browser/chromium-browser",
    "/usr/lib64/chromium/chrome",
    "/opt/google/chrome/chrome",
];
/// The parts of the machine that the browser needs, in addition to those that every tool sees.
const READ: [&str; 3] = ["/etc/fonts", "/var/cache/fontconfig", "/opt/google/chrome"];

/// The paths of the machine that `tool` may read and execute, beyond the system's directories.
pub(crate) fn readable(config: &Config, tool: &Tool) -> Vec<PathBuf> {
    let is_host_browser = tool.builtin == Some(Builtin::Browser) && config.image.root.is_none();
    let own = READ.iter().filter(|_| is_host_browser).map(PathBuf::from);
    config.read.iter().cloned().chain(own).collect()
}

/// Checks that each browser tool of the worker could run a session.
///
/// Errors: N1150 if the sandbox would have no Chromium; N1002 if the worker has no egress.
pub(crate) fn check(config: &Config) -> Result<()> {
    for tool in config
        .tools
        .iter()
        .filter(|tool| tool.builtin == Some(Builtin::Browser))
    {
        if !config.egress.is_on() {
            let name = &tool.name;
            return Err(bad(format!(
                "the tool {name} reaches the web only through an egress proxy, so it needs egress = true"
            )));
        }
        let extra = readable(config, tool);
        let on_machine = |path: &Path| match &config.image.root {
            _ if extra.iter().any(|dir| path.starts_with(dir)) => Some(path.to_owned()),
            Some(root) => Some(root.join(path.strip_prefix("/").ok()?)),
            None => SYSTEM
                .iter()
                .any(|dir| path.starts_with(dir))
                .then(|| path.to_owned()),
        };
        find(tool.env.get(VARIABLE).map(String::as_str), &on_machine)?;
    }
    Ok(())
}

/// Whether this machine has Chromium in one of the usual places.
#[must_use]
pub fn has_chromium() -> bool {
    find(None, &|path| Some(path.to_owned())).is_ok()
}

/// Returns the `chosen` program, or else the first usual one. `locate` translates a path in the sandbox to a path for
/// this process, or to `None` if the sandbox hides it.
pub(super) fn find<'a>(
    chosen: Option<&'a str>,
    locate: &dyn Fn(&Path) -> Option<PathBuf>,
) -> Result<&'a str> {
    let usable = |path: &str| {
        let hidden =
            "is not an absolute path in the system's directories, or in a directory that `read` lists";
        let mut magic = [0; 4];
        File::open(locate(Path::new(path)).ok_or(hidden)?)
            .and_then(|mut file| file.read_exact(&mut magic))
            .map_err(|error| format!("cannot be read: {error}"))?;
        let script = "is a script or another file, and not Chromium's own program";
        (&magic == b"\x7fELF")
            .then_some(())
            .ok_or_else(|| script.to_owned())
    };
    let found = match chosen {
        Some(path) => usable(path)
            .map(|()| path)
            .map_err(|why| format!("{VARIABLE} names {path:?}, which {why}")),
        None => USUAL
            .into_iter()
            .find(|path| usable(path).is_ok())
            .ok_or_else(|| format!("it is at none of {}", USUAL.join(", "))),
    };
    found.map_err(|why| {
        let next = "install the package chromium (on Ubuntu google-chrome-stable, because a snap cannot run in the \
                    sandbox), or name the program in the tool's entry: env = { CHROMIUM = \"/path/to/chrome\" }";
        Error::new(Kind::Unsupported, "N1150", format!("the browser tool needs Chromium: {why}"), next)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_refuses_a_browser_tool_that_could_not_start() {
        let dir = tempfile::tempdir().unwrap();
        let checked = |top: &str, tool: &str| {
            let text = format!("{top}\n[[tools]]\nbuiltin = \"browser\"\n{tool}");
            let config: Config = toml::from_str(&text).unwrap();
            let checked = config.checked(dir.path()).and_then(|config| check(&config));
            checked.map_err(|error| error.to_string())
        };
        let image = "egress = true\nimage = { root = \".\" }";
        assert!(
            checked(image, "")
                .unwrap_err()
                .contains("install the package chromium")
        );
        let program = dir.path().join("usr/lib/chromium/chromium");
        std::fs::create_dir_all(program.parent().unwrap()).unwrap();
        std::fs::write(&program, "\x7fELF").unwrap();
        assert_eq!(checked(image, ""), Ok(()));
        assert!(checked("", "").unwrap_err().contains("egress = true"));

        let chosen = format!("env = {{ CHROMIUM = {program:?} }}");
        let read = format!("egress = true\nread = [{:?}]", dir.path());
        assert!(checked("egress = true", &chosen).unwrap_err().contains("`read`"));
        assert_eq!(checked(&read, &chosen), Ok(()));
        std::fs::write(&program, "#!/bin/sh\n").unwrap();
        assert!(checked(&read, &chosen).unwrap_err().contains("is a script"));
    }
}
