//! [`Repairs`]: what a restore corrects in a state that a wrong clock or an expired root CA would keep from starting.
//!
//! A restore already signs its certificates by this machine's clock, so it takes that clock as the true time.

use palyra_pki::Keyring;
use palyra_pki::ca::{BACKDATE_MS, describe};
use palyra_pki::moment::{apart, date};
use palyra_platform::wall_ms;
use palyra_replica::View;
use palyra_state::ca::{self, ExtendRoot};
use palyra_state::clock::{Correction, plan_reset};

use super::copy::{self, Keys};
use crate::base::exit::Failure;
use crate::data_dir::expired_ca::{extended_if_expired, open_root};

/// The corrections that go into a restore.
pub(super) struct Repairs {
    pub(super) correction: Option<Correction>,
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
        notes: &mut Vec<String>,
    ) -> Result<Repairs, Failure> {
        let now = wall_ms();
        let log_ms = palyra_state::clock(view);
        let correction = (log_ms > now + BACKDATE_MS).then(|| plan_reset(view, log_ms, now));
        if correction.is_some() {
            notes.push(format!(
                "log time was {} ahead, and is set back to this machine's clock, {}; if that is wrong, set the clock \
                 and restore again",
                apart(log_ms, now),
                date(now)
            ));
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
            extended_roots,
            roots,
        })
    }
}
