//! The fields of the actions' forms that have choices, or that several actions share.

use super::Input;

pub(super) const REASON: Input = Input::Optional("reason", "Reason (recorded in the journal)");
pub(super) const WHY: Input = Input::Required("reason", "Reason (recorded in the journal)");
pub(super) const MACHINE_NAME: Input = Input::Optional("device_name", "Name of the machine");
pub(super) const SILENCE_TIME: Input = Input::Choice(
    "duration_ms",
    "For",
    &[
        ("7200000", "two hours"),
        ("86400000", "a day"),
        ("604800000", "a week"),
    ],
);
pub(super) const CODE_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[
        ("600000", "10 minutes"),
        ("3600000", "an hour"),
        ("86400000", "a day"),
    ],
);
pub(super) const KEY_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[
        ("7776000000", "90 days"),
        ("86400000", "a day"),
        ("604800000", "a week"),
        ("31536000000", "a year"),
    ],
);
pub(super) const KEY_EXTENSION: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[
        ("", "as before"),
        ("604800000", "a week from now"),
        ("7776000000", "90 days from now"),
        ("31536000000", "a year from now"),
    ],
);
pub(super) const KEY_NAME: Input = Input::Required("name", "Name");
pub(super) const KEY_USES: Input = Input::Required("uses", "Number of machines");
pub(super) const KEY_LABELS: Input = Input::Pairs("labels", "Labels, such as site=brno,role=till");
pub(super) const KEY_TEAM: Input = Input::Optional("team", "Team");
pub(super) const KEY_EPHEMERAL: Input = Input::Choice(
    "ephemeral_ms",
    "Remove a machine that is offline",
    &[
        ("", "never"),
        ("3600000", "for an hour"),
        ("86400000", "for a day"),
        ("2592000000", "for 30 days"),
    ],
);
pub(super) const TOKEN_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[("3600000", "an hour"), ("43200000", "12 hours")],
);
pub(super) const MEMORY_TTL: Input = Input::Choice(
    "ttl_ms",
    "Keep",
    &[
        ("", "until it is deleted"),
        ("86400000", "for a day"),
        ("2592000000", "for 30 days"),
    ],
);
pub(super) const ROLE: Input = Input::Choice(
    "role",
    "Role",
    &[("viewer", "viewer"), ("operator", "operator"), ("admin", "admin")],
);
pub(super) const LOGIN_ROLE: Input = Input::Choice(
    "role",
    "Role",
    &[
        ("", "same as this session"),
        ("viewer", "viewer"),
        ("operator", "operator"),
        ("admin", "admin"),
    ],
);
pub(super) const LOGIN_LIFE: Input = Input::Choice(
    "ttl_ms",
    "Valid for",
    &[
        ("43200000", "this session, 12 hours at most"),
        ("3600000", "an hour"),
    ],
);
pub(super) const LOGIN_DIGITS: Input = Input::Required("digits", "Check digits in your terminal");
pub(super) const PRIORITY: Input = Input::Choice(
    "priority",
    "Priority",
    &[("normal", "normal"), ("high", "high"), ("low", "low")],
);
pub(super) const SCOPE: Input = Input::Choice(
    "scope",
    "Covers",
    &[
        ("once", "this run"),
        (
            "timeboxed",
            "this tool and person, for an hour, with any parameters and input files",
        ),
    ],
);

pub(super) const BACKUP_EVERY: Input = Input::Choice(
    "every_ms",
    "Every",
    &[
        ("3600000", "hour"),
        ("900000", "15 minutes"),
        ("21600000", "6 hours"),
        ("86400000", "day"),
    ],
);
pub(super) const BACKUP_TRIAL: Input = Input::Choice(
    "trial_every_ms",
    "Trial restore",
    &[
        ("86400000", "every day"),
        ("604800000", "every week"),
        ("0", "never"),
    ],
);
pub(super) const BACKUP_TARGET: Input =
    Input::Required("target", "Directory, which must exist on every replica's machine");
pub(super) const BACKUP_KEEP: Input = Input::Required("keep", "Number of backups to keep (0: all)");
pub(super) const LOG_LEVEL: Input = Input::Choice(
    "level",
    "Level",
    &[
        ("debug", "debug"),
        ("info", "info"),
        ("warn", "warn"),
        ("trace", "trace"),
    ],
);
pub(super) const LOG_LEVEL_TTL: Input = Input::Choice(
    "ttl_ms",
    "For",
    &[("600000", "10 minutes"), ("3600000", "an hour")],
);
