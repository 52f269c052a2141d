//! An installation undoes itself, without the cluster's help. The suite `week` has the trials of services.

use palyra_tests::lab::wait_for;

use super::Site;

/// Notes each run, waits while the file `hold` exists, and fails if the file `broken` lists its version.
const CHECK: &str = r#"#!/bin/sh
echo "$1" >>tried
while [ -e hold ]; do sleep 0.1; done
! grep -qsw "$1" broken || { echo "the till is down"; exit 1; }
"#;

impl Site {
    /// Pushes a version of `app` with a trial. Its capability `app.version` prints the version.
    fn push_with_trial(&self, version: &str) {
        let rest = format!(
            "[trial]\ncheck = 'up'\nstart_within = '1s'\nhealthy_for = '1s'\n\
             [[check]]\nname = 'up'\nprogram = './check'\nargs = ['{version}']\nevery = '1h'\n\
             [[capability]]\nname = 'app.version'\nprogram = 'echo'\nargs = ['v{version}']\neffect = 'once'\n"
        );
        let file = self
            .author
            .pack("app", version, &rest, &[("check", CHECK.as_bytes())]);
        self.ok(format!("bundle push {file}"));
    }

    /// Starts an installation on `n1`, and waits until its check is held.
    fn hold_trial(&self, version: &str) {
        self.sh("touch n1/hold").ok();
        self.ok(format!(
            "bundle install app@{version} --node n1 --name v{version} --yes --no-wait"
        ));
        self.await_check(version);
    }

    fn await_check(&self, version: &str) {
        wait_for("the check", || {
            self.sh(format!("grep -x {version} n1/tried && rm n1/tried")).code == 0
        });
    }
}

#[test]
fn bad_versions_stop_at_the_first_wave_and_leave_the_way_back_open() {
    let site = Site::new(2);
    ["1", "2", "3", "4", "5"]
        .into_iter()
        .for_each(|version| site.push_with_trial(version));
    site.sh("echo 5 >n1/broken").ok();
    site.run("bundle install app@5 --node n1 --yes").exits(
        12,
        "nothing is installed, because version 5 was not healthy*the till is down",
    );
    site.sh("rm n1/broken").ok();
    for version in [1, 2] {
        site.ok(format!("bundle install app@{version} --all --yes"));
    }
    site.sh("echo 3 4 >n1/broken").ok();
    for version in [3, 4] {
        site.run(format!("bundle install app@{version} --all --waves 1,100% --yes"))
            .exits(7, "version 2 runs again");
    }
    site.run("node invoke -l bundle.app=2 app.version")
        .exits(0, "2 returned*v2");
    site.ok("bundle rollback app --node n1 --yes");
    site.run("node invoke n1 app.version").exits(0, "v1");
}

#[test]
fn trial_ends_without_the_cluster_and_after_a_restart_or_a_cancellation() {
    let mut site = Site::new(1);
    ["1", "2", "3", "4"]
        .into_iter()
        .for_each(|version| site.push_with_trial(version));
    site.ok("bundle install app@1 --all --yes");

    site.run("bundle install app@2 --all --timeout 1s --yes")
        .exits(12, "raise --timeout");
    site.hold_trial("2");
    site.run("node bundles --data-dir n1").exits(0, "app*2*trial*1");
    site.await_selection("bundle.app=1", "n1");
    site.lab.kill(1);
    site.sh("echo 2 >n1/broken; rm n1/hold").ok();
    site.repeat("node bundles --data-dir n1", |output| output.has("app*1*offered"));
    site.lab.start_replica(1);
    site.repeat("rollout results v2", |output| output.has("version 1 runs again"));

    site.sh("rm n1/broken").ok();
    site.hold_trial("3");
    site.switch_off("n1");
    site.switch_on("n1");
    site.await_check("3");
    site.sh("rm n1/hold").ok();
    site.ok("rollout get v3 --wait");
    site.run("rollout results v3 -o jsonl").exits(0, "changed*true");
    site.await_selection("bundle.app=3", "n1");

    site.hold_trial("4");
    site.ok("rollout cancel v4");
    site.repeat("node bundles --data-dir n1", |output| output.has("app*3*offered"));
}
