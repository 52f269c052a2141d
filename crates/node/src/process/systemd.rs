//! Starts and restarts an agent through its systemd [`Unit`].

use std::path::PathBuf;
use std::time::Duration;

use palyra_host::error::{Error, Result};
use palyra_host::systemd::call;
use tokio::time::{Instant, sleep};

use crate::base::status::AgentStatus;
use crate::config::run::STOP_WAIT;
use crate::config::systemd::Unit;
use crate::data_dir::DataDir;
use crate::data_dir::lock::owner;
use crate::process::restart;
use crate::process::service::{self, Scope, StartConfig};
use crate::process::socket::{self, Answer, Question};
use crate::process::unit::{store_options, unit_dir};

impl Unit {
    /// Stores the options, and restarts the agent within this unit.
    pub(super) async fn restart(&self, data: &DataDir, config: StartConfig) -> Result<AgentStatus> {
        if config.options != crate::config::options::remembered(data.dir())? {
            store_options(data, &config, self)?;
        }
        service::remember(data, &config)?;
        // The agent's own user may not restart a system unit, and a job would die with it.
        let may_restart = self.scope == Scope::User || nix::unistd::geteuid().is_root();
        if restart::is_inside_job(data)? || !may_restart && owner(data)?.is_some() {
            return restart::request(data, config).await;
        }
        self.start(data, &config, true).await
    }

    /// Starts or restarts the unit. Returns when the agent has connected, or else when the time for its start is over.
    pub(crate) async fn start(
        &self,
        data: &DataDir,
        config: &StartConfig,
        again: bool,
    ) -> Result<AgentStatus> {
        if self.show("MainPID") == "0" {
            // An agent that was started by hand would keep the unit's agent out of the directory.
            service::stop(data.dir(), STOP_WAIT).await?;
        }
        self.systemctl(if again { "restart" } else { "start" })?;
        let until = Instant::now() + config.wait;
        loop {
            let is_late = Instant::now() >= until;
            match socket::ask(data, &Question::Status).await {
                Ok(Answer::Status(status)) if status.state == "connected" || is_late => return Ok(*status),
                _ if is_late || self.show("ActiveState") == "failed" => break,
                _ => sleep(Duration::from_millis(200)).await,
            }
        }
        let log = call(
            "journalctl",
            &[self.instance(), "-u", &self.name, "-n", "20", "-o", "cat"],
        )
        .unwrap_or_default();
        let cause = log
            .lines()
            .rfind(|line| line.starts_with("error"))
            .unwrap_or("it does not respond");
        let message = format!("the unit {} did not start: {cause}", self.name);
        Err(Error::new(
            service::kind_of(self.show("ExecMainStatus").parse().ok()),
            "N0109",
            message,
            self.log_command(),
        ))
    }

    /// The path of a file that changes the unit.
    pub(crate) fn drop_in(&self, name: &str) -> PathBuf {
        unit_dir(self.scope).join(format!("{}.service.d/{name}.conf", self.name))
    }
}
