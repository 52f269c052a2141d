//! The core domains, grouped by subject. Each module adds its calls to `Control`.
//!
//! The core domains may use each other and the machinery (`base`, `components`, `control`), but not `extras`.

pub(crate) mod blobs;
pub(crate) mod bundles;
pub(crate) mod copies;
pub(crate) mod events;
pub(crate) mod journal;
pub(crate) mod streams;
pub(crate) mod transfers;

/// The replicas themselves: bootstrap, membership, status, backups and diagnostics.
pub(crate) mod cluster {
    pub(crate) mod archive;
    pub(crate) mod backup;
    pub(crate) mod bootstrap;
    pub(crate) mod debug;
    pub(crate) mod defects;
    mod drill;
    mod hold;
    pub(crate) mod join;
    pub(crate) mod other_cluster;
    pub(crate) mod peers;
    mod placement;
    pub(crate) mod removal;
    pub(crate) mod slow_faults;
    pub(crate) mod status;
    pub(crate) mod wall_time;
    mod zones;
}

/// Authentication: operators, devices, their certificates and tokens, and the CA.
pub(crate) mod identity {
    pub(crate) mod access;
    pub(crate) mod admit;
    pub(crate) mod ca;
    pub(crate) mod can_i;
    pub(crate) mod certificates;
    pub(crate) mod console;
    pub(crate) mod devices;
    pub(crate) mod pairing;
    pub(crate) mod pipeline;
    pub(crate) mod readmit;
    mod removal;
    pub(crate) mod revocation;
    pub(crate) mod sign_in;
    mod teams;
    pub(crate) mod terms;
    pub(crate) mod tokens;
    mod usage;
}

/// Connected nodes: registration, sessions and liveness.
pub(crate) mod nodes {
    pub(crate) mod balance;
    pub(crate) mod deferral;
    pub(crate) mod drain;
    pub(crate) mod endpoints;
    pub(crate) mod health;
    pub(crate) mod info;
    pub(crate) mod inventory;
    pub(crate) mod labels;
    pub(crate) mod links;
    pub(crate) mod liveness;
    pub(crate) mod poll;
    pub(crate) mod registration;
    pub(crate) mod schemas;
    pub(crate) mod sessions;
}

/// The vault, its key encryption key, and the egress proxies that inject secrets.
pub(crate) mod secrets {
    pub(crate) mod egress;
    pub(crate) mod rekey;
    pub(crate) mod vault;
}

/// Jobs and runs, and the approvals, policies and limits that govern them.
pub(crate) mod work {
    pub(crate) mod approvals;
    pub(crate) mod bulk;
    pub(crate) mod deployments;
    pub(crate) mod dispatch;
    pub(crate) mod files;
    pub(crate) mod parameters;
    pub(crate) mod policy;
    pub(crate) mod report;
    pub(crate) mod rollouts;
    pub(crate) mod saved_data;
    pub(crate) mod shares;
    pub(crate) mod workers;
}
