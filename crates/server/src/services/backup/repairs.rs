//! [`Repairs`]: what a restore corrects in a state that a wrong clock or an expired root CA would keep from starting.
//!
//! A clock that is behind looks like a log time that is ahead, so log time is set back only on request.

use palyra_pki::Keyring;
use palyra_pki::ca::{BACKDATE_MS, describe};
use palyra_pki::moment::{apart, date};
use palyra_platform::wall_ms;
use palyra_replica::View;
use palyra_state::Reject;
use palyra_state::ca::{self, ExtendRoot};
use palyra_state::clock::{Correction, plan_reset};

use super::copy::{self, Keys};
use crate::base::exit::{Code, Failure};
use crate::data_dir::expired_ca::{extended_if_expired, open_root};

/// The corrections that go into a restore.
pub(super) struct Repairs {
    pub(super) correction: Option<Correction>,
    /// Describes how far log time is ahead, if it stays so.
    pub(super) uncorrected: Option<String>,
    pub(super) extended_roots: Vec<ExtendRoot>,
    /// The certificates of all trusted roots after the repair, the signing one first.
    pub(super) roots: Vec<Vec<u8>>,
}

impl Repairs {
    /// Finds the repairs and describes them in `notes`. If the signing root is extended, it is replaced in `keys`.
    pub(super) fn plan(
        view: &View,
        ring: &Keyring,
        keys: &mut Keys,
        reset_time: bool,
        notes: &mut Vec<String>,
    ) -> Result<Repairs, Failure> {
        let now = wall_ms();
        let log_ms = palyra_state::clock(view);
        let mut correction = None;
        let mut uncorrected = None;
        if log_ms > now + BACKDATE_MS {
            let lead = format!(
                "{} ahead of this machine's clock ({})",
                apart(log_ms, now),
                date(now)
            );
            if reset_time {
                correction = Some(plan_reset(view, log_ms, now));
                notes.push(format!("log time was {lead}, and is set back"));
            } else {
                notes.push(format!(
                    "log time is {lead}; set the clock, or if it is right: palyrad reset-time --data-dir DIR"
                ));
                uncorrected = Some(lead);
            }
        }
        let cluster_id = copy::cluster_of(view)?.cluster_id.to_string();
        let mut extended_roots = Vec::new();
        let mut roots = Vec::new();
        for record in ca::trusted_roots(view) {
            let ended = describe(&record.der).map_err(anyhow::Error::from)?.not_after_ms;
            if now < ended {
                roots.push(record.der.to_vec());
                continue;
            }
            let root = extended_if_expired(open_root(view, &record, ring, &cluster_id)?, now)?;
            notes.push(format!(
                "the root CA expired on {}, and is extended until {}; replace it before then: palyra ca rotate root \
                 begin",
                date(ended),
                date(root.not_after_ms())
            ));
            roots.push(root.der().to_vec());
            extended_roots.push(ExtendRoot {
                number: record.number,
                der: root.der().to_vec().into(),
            });
            if record.number == ca::ca(view).issuing {
                keys.root = root;
            }
        }
        Ok(Repairs {
            correction,
            uncorrected,
            extended_roots,
            roots,
        })
    }
}

/// Explains why the state has refused a restore. `uncorrected` is that of [`Repairs`].
pub(super) fn refusal(reject: &Reject, uncorrected: Option<String>) -> Failure {
    let message = match uncorrected {
        Some(lead) if reject.kind() == palyra_state::Code::BadCertificate => format!(
            "log time is {lead}; set the clock, or if it is right, repeat this command with --reset-time"
        ),
        _ => reject.to_string(),
    };
    Failure::new(Code::Usage, message)
}
