//! The [`Catalog`] of a seed: the versions of the bundle, each a [`Build`] with a [`Behaviour`].

use std::collections::BTreeSet;
use std::rc::Rc;

use palyra_bundle::life::{Millis, Profile};
use palyra_bundle::{Release, Trial, Unpacked};

use crate::chance::Stream;

/// The highest version. It is good, as is the first.
pub(crate) const VERSIONS: u64 = 6;
/// The service that has the version's behaviour.
pub(super) const TILL: &str = "till";
/// A second service of some versions, which has no defects and its own data.
const STOCK: &str = "stock";
/// The value of a setting with which no version starts.
pub(super) const BAD_SETTING: &str = "invalid";

/// How the program of a version behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behaviour {
    Good,
    /// It exits during the first seconds after a requested start.
    StartsSlowly,
    NeverStarts,
    /// It exits this long after each start.
    CrashesAfter(Millis),
    FailsCheck,
    /// It raises the schema of the data to its version, which no older version can read, and soon exits.
    MigratesAndFails,
    /// It fills the disk, and soon exits.
    FillsDisk,
    NoServices,
}

const BEHAVIOURS: [Behaviour; 12] = [
    Behaviour::Good,
    Behaviour::Good,
    Behaviour::Good,
    Behaviour::StartsSlowly,
    Behaviour::NeverStarts,
    Behaviour::CrashesAfter(2_500),
    // This one passes its trial.
    Behaviour::CrashesAfter(14_000),
    Behaviour::FailsCheck,
    Behaviour::MigratesAndFails,
    Behaviour::MigratesAndFails,
    Behaviour::FillsDisk,
    Behaviour::NoServices,
];

/// The contents of one version.
#[derive(Debug)]
pub(crate) struct Build {
    pub(crate) number: u64,
    /// Stands for the signed manifest. The release has its digest.
    pub(crate) manifest: String,
    pub(crate) release: Release,
    pub(super) behaviour: Behaviour,
    pub(super) profile: Profile,
}

impl Build {
    fn draw(random: &mut Stream, number: u64, edition: &str) -> Build {
        let behaviour = match number {
            1 | VERSIONS => Behaviour::Good,
            _ => BEHAVIOURS[random.below(BEHAVIOURS.len() as u64) as usize],
        };
        let services = match behaviour {
            Behaviour::NoServices => Vec::new(),
            _ if random.percent(50) => vec![TILL.to_owned()],
            _ => vec![STOCK.to_owned(), TILL.to_owned()],
        };
        let has_check = behaviour == Behaviour::FailsCheck || random.percent(60);
        let has_trial_check = has_check && (services.is_empty() || random.percent(75));
        let trial = Trial {
            check: if has_trial_check { "sells" } else { "" }.to_owned(),
            start_within_ms: 8_000,
            healthy_for_ms: 4_000,
            restore_data: !services.is_empty() && random.percent(60),
            reaches_cluster: false,
        };
        let manifest = format!("{edition} {number}");
        let digest = palyra_bundle::digest(manifest.as_bytes());
        Build {
            number,
            manifest,
            release: Release {
                version: number.to_string().parse().expect("a number is a version"),
                digest: digest.clone(),
            },
            behaviour,
            profile: Profile {
                digest,
                trial: (has_check || !services.is_empty()).then_some(trial),
                services,
                checks: Vec::from_iter(has_check.then(|| "sells".to_owned())),
                has_system_files: false,
                file_secrets: Vec::new(),
                readers: BTreeSet::new(),
            },
        }
    }

    /// Only a version with services has a secret, and needs the root runner.
    pub(crate) fn has_services(&self) -> bool {
        !self.profile.services.is_empty()
    }

    pub(super) fn restores_data(&self) -> bool {
        self.profile
            .trial
            .as_ref()
            .is_some_and(|trial| trial.restore_data)
    }
}

/// The versions, from 1 to [`VERSIONS`].
pub(crate) struct Catalog {
    pub(crate) released: Vec<Rc<Build>>,
    /// Other contents with the same version numbers.
    pub(crate) drafts: Vec<Rc<Build>>,
}

impl Catalog {
    pub(crate) fn draw(seed: u64) -> Catalog {
        Catalog {
            released: draw_versions(seed, "release"),
            drafts: draw_versions(seed, "draft"),
        }
    }

    pub(crate) fn build_of(&self, copy: &Unpacked) -> Rc<Build> {
        let mut builds = self.released.iter().chain(&self.drafts);
        let build = builds.find(|build| build.release.digest == copy.release.digest);
        build.expect("every copy comes from the catalog").clone()
    }
}

fn draw_versions(seed: u64, edition: &str) -> Vec<Rc<Build>> {
    let mut random = Stream::new(seed, edition);
    (1..=VERSIONS)
        .map(|number| Rc::new(Build::draw(&mut random, number, edition)))
        .collect()
}
