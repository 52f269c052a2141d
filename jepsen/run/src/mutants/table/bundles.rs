//! The mutants of `palyra-bundle`. The checks are tests: `refusals` in `crates/bundle`, and `crashes` in
//! `jepsen/install`.

use super::{Level, Mutant, sim};

const fn bundle(
    named: (&'static str, &'static str),
    breaks: &'static str,
    nemesis: &'static str,
    checks: &'static [&'static str],
) -> Mutant {
    Mutant {
        level: Level::Bundle,
        ..sim(named, breaks, ("install", nemesis), checks)
    }
}

pub(super) const BUNDLES: &[Mutant] = &[
    bundle(
        ("S1", "bundle-any-key"),
        "Any valid signature counts",
        "forgery",
        &["refusals.untrusted_key_is_refused"],
    ),
    bundle(
        ("S2", "bundle-any-name"),
        "A trusted key may sign every name",
        "forgery",
        &["refusals.key_signs_only_its_names"],
    ),
    bundle(
        ("S3", "bundle-one-signature"),
        "One signature is always enough",
        "forgery",
        &["refusals.name_needs_enough_distinct_keys"],
    ),
    bundle(
        ("S4", "bundle-key-counts-twice"),
        "A key that signs twice counts twice",
        "forgery",
        &["refusals.name_needs_enough_distinct_keys"],
    ),
    bundle(
        ("S5", "bundle-any-namespace"),
        "A signature for another purpose counts",
        "forgery",
        &["refusals.signature_for_another_purpose_is_refused"],
    ),
    bundle(
        ("S6", "bundle-signature-unchecked"),
        "An altered manifest is accepted",
        "alteration",
        &["refusals.each_altered_byte_of_the_manifest_is_refused"],
    ),
    bundle(
        ("S7", "bundle-archive-unchecked"),
        "An altered archive is accepted",
        "alteration",
        &["refusals.altered_archive_is_refused"],
    ),
    bundle(
        ("S8", "bundle-file-unchecked"),
        "An altered file is accepted",
        "alteration",
        &["refusals.altered_file_is_refused_in_the_archive_and_on_disk"],
    ),
    bundle(
        ("S9", "bundle-path-unchecked"),
        "A path may leave the bundle's directory",
        "forgery",
        &["refusals.unsafe_path_is_refused_even_if_signed"],
    ),
    bundle(
        ("S10", "bundle-older-accepted"),
        "An old version is installed again",
        "replay",
        &["refusals.old_version_cannot_be_replayed"],
    ),
    bundle(
        ("S11", "bundle-floor-forgotten"),
        "A removal forgets the highest version",
        "replay",
        &["refusals.old_version_cannot_be_replayed"],
    ),
    bundle(
        ("S12", "bundle-version-reused"),
        "A version gets other contents",
        "replay",
        &["refusals.version_cannot_get_other_contents"],
    ),
    bundle(
        ("S13", "bundle-files-unsynced"),
        "Files are not synced before the switch",
        "power",
        &["crashes.first_installation"],
    ),
    bundle(
        ("S14", "bundle-directories-unsynced"),
        "Directories are not synced before the switch",
        "power",
        &["crashes.first_installation"],
    ),
    bundle(
        ("S15", "bundle-switch-in-place"),
        "The switch overwrites a file instead of renaming one",
        "kill",
        &["crashes.rollback"],
    ),
    bundle(
        ("S16", "bundle-trial-skipped"),
        "A version counts as healthy before its trial",
        "replay",
        &["trials.failed_versions_leave_no_trace"],
    ),
    bundle(
        ("S17", "life-cut-off-unnoticed"),
        "A trial takes the open session for a new connection",
        "firewall",
        &["reach.version_that_blocks_new_connections_is_undone"],
    ),
];
