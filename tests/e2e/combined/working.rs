//! Whether a deployment says truly what its nodes have, and that it works. The suite `week` covers services.

use std::io::{Read, Write};
use std::net::TcpListener;

use super::Site;

const TRIAL: &str =
    "[trial]\ncheck = 'up'\nstart_within = '1s'\nhealthy_for = '0s'\n[[check]]\nname = 'up'\nevery = '5s'\n";

impl Site {
    /// Pushes a version of `app` whose check runs these commands in the node's data directory.
    fn push_checked(&self, version: &str, commands: &str) {
        let script = format!("#!/bin/sh\n{commands}\n");
        let entries = format!("{TRIAL}program = './check'\n");
        let file = self
            .author
            .pack("app", version, &entries, &[("check", script.as_bytes())]);
        self.ok(format!("bundle push {file}"));
    }
}

#[test]
fn draft_with_the_same_version_is_not_current() {
    let mut site = Site::new(2);
    site.push_checked("1.0", "echo draft");
    site.ok("bundle install app@1.0 --node n2 --yes");
    site.switch_off("n2");
    site.ok("bundle rm app@1.0");
    site.push_checked("1.0", "echo final");
    site.ok("deployment set app --bundle app@1.0 --all --yes");
    site.switch_on("n2");
    site.run("deployment wait app")
        .exits(12, "n2*stuck*other files under the version number 1.0");
    site.repeat("cluster status", |status| status.has("E2931*app"));
}

#[test]
fn old_version_that_fails_too_is_not_said_to_run_again() {
    let site = Site::new(2);
    site.push_checked("1", "[ ! -e migrated ] || { echo newer schema; exit 7; }");
    site.push_checked("2", "touch migrated; exit 2");
    site.run("deployment set app --bundle app@1 --all")
        .exits(0, "2 working");
    site.run("deployment set app --bundle app@2")
        .exits(7, "version 1 is back, but fails too*newer schema");
    site.run("deployment rollback app")
        .exits(12, "1 working, 1 failing");
    site.run("apply --wait -f <(palyra export deployments)")
        .exits(12, "failing on n1");
    site.run("deployment set app --max-in-flight 5")
        .exits(0, "warning: app is failing on n1");
    site.sh("rm n1/migrated").ok();
    site.repeat("deployment describe app", |shown| shown.has("2 working"));
}

#[test]
fn rollback_to_a_version_that_does_not_work_says_so() {
    let site = Site::new(1);
    site.push_checked("1", "[ ! -e migrated ]");
    site.push_checked("2", "touch migrated");
    site.ok("bundle install app@1 --all --yes");
    site.ok("bundle install app@2 --all --yes");
    site.run("bundle rollback app --all --yes")
        .exits(12, "app@1 is installed, but does not run");
}

#[test]
fn probe_takes_its_port_from_a_setting_and_a_hang_is_critical() {
    let site = Site::new(1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let hangs = site.path().join("hangs");
    std::thread::spawn(move || {
        let mut unanswered = Vec::new();
        for mut stream in listener.incoming().flatten() {
            if hangs.exists() {
                unanswered.push(stream);
            } else if stream.read(&mut [0; 4096]).is_ok() {
                let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n");
            }
        }
    });
    let probe = format!("{TRIAL}http = 'http://127.0.0.1:{{{{ settings.port }}}}/'\ntimeout = '2s'\n");
    let undeclared = site.author.source("app", "1", &probe, &[]);
    site.run(format!(
        "bundle pack {} --key {}",
        undeclared.display(),
        site.author.key().display()
    ))
    .exits(2, "port");
    let entries = format!("{probe}[settings]\nport = {{ min = 1, max = 65535 }}\n");
    site.ok(format!(
        "bundle push {}",
        site.author.pack("app", "1", &entries, &[])
    ));
    site.run(format!(
        "deployment set app --bundle app@1 --all --set port={port}"
    ))
    .exits(0, "1 working");
    site.sh("touch hangs").ok();
    site.repeat("deployment describe app", |shown| shown.has("1 failing"));
    site.await_selection("fact.check.up=critical", "n1");
}
