//! The network of a run: its endpoints ([`Seat`]), per-link fault [`Rule`]s, and the [`Fabric`] that applies them.
//!
//! Each fault owns a [`Layer`] of rules. Layers combine, so faults can overlap and be removed independently. A rule
//! applies to one direction. The fabrics are `bridge` and `tap`; both change only this run's namespaces.

pub mod bridge;
pub(crate) mod filter;
pub mod tap;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use palyra_jepsen_switch::Counters;
use tokio::process::Command;
use tokio::sync::Mutex;

/// An endpoint in the test network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Seat {
    /// The harness itself: its clients.
    Clients,
    /// `r1`: a replica, in a namespace of its own.
    Replica(u64),
    /// `h1`: a machine of the fleet, in a namespace of its own.
    Host(u64),
}

impl Seat {
    /// Returns the endpoint's address, within 10.77.0.0/16.
    #[must_use]
    pub fn address(self) -> String {
        match self {
            Seat::Clients => "10.77.0.1".to_owned(),
            Seat::Replica(id) => format!("10.77.1.{id}"),
            Seat::Host(number) => format!("10.77.2.{number}"),
        }
    }

    /// Returns the endpoint that has this address.
    #[must_use]
    pub fn at(address: &str) -> Option<Seat> {
        let (net, number) = address.strip_prefix("10.77.")?.split_once('.')?;
        let number = number.parse().ok()?;
        match net {
            "0" if number == 1 => Some(Seat::Clients),
            "1" => Some(Seat::Replica(number)),
            "2" => Some(Seat::Host(number)),
            _ => None,
        }
    }

    /// Returns the path of the endpoint's network namespace, or `None` for the harness's clients.
    #[must_use]
    pub fn namespace(self) -> Option<String> {
        (self != Seat::Clients).then(|| format!("/run/netns/{self}"))
    }

    /// Returns the command prefix that runs a program in the endpoint's namespace.
    #[must_use]
    pub fn prefix(self) -> Vec<String> {
        match self.namespace() {
            // Use `nsenter`, because `ip netns exec` would also change the mounts.
            Some(path) => vec!["nsenter".to_owned(), format!("--net={path}"), "--".to_owned()],
            None => Vec::new(),
        }
    }
}

impl fmt::Display for Seat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Seat::Clients => f.write_str("c1"),
            Seat::Replica(id) => write!(f, "r{id}"),
            Seat::Host(number) => write!(f, "h{number}"),
        }
    }
}

/// The faults on one direction of one link. All zero means a healthy link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// Whether all packets are dropped.
    pub cut: bool,
    /// Percentage of packets dropped.
    pub loss: u32,
    /// TCP segments get a reset in reply.
    pub reset: bool,
    /// Delay of each frame, in microseconds. This field and the following ones need the TAP fabric.
    pub delay_us: u64,
    /// Maximum random extra delay.
    pub jitter_us: u64,
    /// Percentage of frames reordered.
    pub reorder: u32,
    /// Percentage of frames duplicated.
    pub duplicate: u32,
    /// Percentage of frames corrupted.
    pub corrupt: u32,
    /// Whether corrupted frames get a valid checksum.
    pub fix_checksum: bool,
    /// Rate limit in bytes per second, or 0 for none.
    pub rate: u64,
}

impl Rule {
    /// A rule that drops all packets.
    pub const CUT: Rule = Rule {
        cut: true,
        ..Rule::NONE
    };
    /// A healthy link.
    pub const NONE: Rule = Rule {
        cut: false,
        loss: 0,
        reset: false,
        delay_us: 0,
        jitter_us: 0,
        reorder: 0,
        duplicate: 0,
        corrupt: 0,
        fix_checksum: false,
        rate: 0,
    };

    /// Combines two rules for the same link.
    #[must_use]
    pub fn and(self, other: Rule) -> Rule {
        let rate = match (self.rate, other.rate) {
            (0, rate) | (rate, 0) => rate,
            (one, two) => one.min(two),
        };
        Rule {
            cut: self.cut || other.cut,
            loss: self.loss.max(other.loss),
            reset: self.reset || other.reset,
            delay_us: self.delay_us + other.delay_us,
            jitter_us: self.jitter_us.max(other.jitter_us),
            reorder: self.reorder.max(other.reorder),
            duplicate: self.duplicate.max(other.duplicate),
            corrupt: self.corrupt.max(other.corrupt),
            fix_checksum: self.fix_checksum || other.fix_checksum,
            rate,
        }
    }
}

/// One direction of a link: sender and receiver.
pub type Way = (Seat, Seat);

/// Rules by direction.
pub type Rules = BTreeMap<Way, Rule>;

/// A virtual network that carries packets between endpoints.
#[async_trait]
pub trait Fabric: Send + Sync {
    /// Returns the fabric's name: `bridge` or `tap`.
    fn name(&self) -> &'static str;

    /// Creates an endpoint's namespace, if it needs one, and assigns its address.
    async fn attach(&self, seat: Seat) -> Result<()>;

    /// Replaces all rules with `rules`. Links that are not listed are healthy.
    async fn apply(&self, rules: &Rules) -> Result<()>;

    /// Returns the total packets or frames that rules have affected, by direction.
    async fn struck(&self) -> Result<BTreeMap<Way, u64>>;

    /// Returns frame counters by direction. Empty if the kernel forwards the frames.
    async fn frames(&self) -> Result<BTreeMap<Way, Counters>> {
        Ok(BTreeMap::new())
    }
}

/// The network, shared by all nemeses. Cheap to clone.
#[derive(Clone)]
pub struct Net {
    fabric: Option<Arc<dyn Fabric>>,
    layers: Arc<Mutex<Layers>>,
}

#[derive(Default)]
struct Layers {
    next: u64,
    layers: BTreeMap<u64, Rules>,
}

/// The rules that one fault added.
#[derive(Debug)]
#[must_use = "a layer stays until it is lifted"]
pub struct Layer {
    number: u64,
    ways: Vec<Way>,
    before: BTreeMap<Way, u64>,
}

impl Net {
    /// Creates a network on `fabric`, or on plain loopback without one.
    #[must_use]
    pub fn new(fabric: Option<Arc<dyn Fabric>>) -> Net {
        Net {
            fabric,
            layers: Arc::default(),
        }
    }

    /// The fabric's name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.fabric.as_ref().map_or("loopback", |fabric| fabric.name())
    }

    /// Returns whether there is a fabric, which network faults need.
    #[must_use]
    pub fn is_there(&self) -> bool {
        self.fabric.is_some()
    }

    /// Connects an endpoint to the network.
    ///
    /// # Errors
    /// When its namespace or interface can't be created.
    pub async fn attach(&self, seat: Seat) -> Result<()> {
        match &self.fabric {
            Some(fabric) => fabric
                .attach(seat)
                .await
                .with_context(|| format!("{seat} has no place in the network")),
            None => Ok(()),
        }
    }

    fn fabric(&self) -> Result<&Arc<dyn Fabric>> {
        self.fabric
            .as_ref()
            .context("there are no links to harm on loopback; see jepsen doctor")
    }

    /// Adds a layer of rules on top of the existing ones.
    ///
    /// # Errors
    /// When the rules can't be applied.
    pub async fn put(&self, rules: Rules) -> Result<Layer> {
        let fabric = self.fabric()?;
        let mut layers = self.layers.lock().await;
        let before = fabric.struck().await?;
        let ways = rules.keys().copied().collect();
        layers.next += 1;
        let number = layers.next;
        layers.layers.insert(number, rules);
        fabric.apply(&layers.sum()).await?;
        Ok(Layer { number, ways, before })
    }

    /// Removes a layer. Returns how many packets were affected on its links while it was active.
    ///
    /// # Errors
    /// When the remaining rules can't be applied.
    pub async fn lift(&self, layer: Layer) -> Result<u64> {
        let fabric = self.fabric()?;
        let mut layers = self.layers.lock().await;
        let after = fabric.struck().await?;
        layers.layers.remove(&layer.number);
        fabric.apply(&layers.sum()).await?;
        let count = |counts: &BTreeMap<Way, u64>, way: &Way| counts.get(way).copied().unwrap_or(0);
        let struck = layer
            .ways
            .iter()
            .map(|way| count(&after, way).saturating_sub(count(&layer.before, way)));
        Ok(struck.sum())
    }

    /// Returns the frame counters so far, by direction.
    ///
    /// # Errors
    /// When the fabric has failed.
    pub async fn frames(&self) -> Result<BTreeMap<Way, Counters>> {
        self.fabric()?.frames().await
    }

    /// Removes all rules.
    ///
    /// # Errors
    /// When the fabric can't remove them.
    pub async fn heal(&self) -> Result<()> {
        let mut layers = self.layers.lock().await;
        layers.layers.clear();
        match &self.fabric {
            Some(fabric) => fabric.apply(&Rules::new()).await,
            None => Ok(()),
        }
    }
}

impl Layers {
    fn sum(&self) -> Rules {
        let mut sum = Rules::new();
        for (way, rule) in self.layers.values().flatten() {
            let entry = sum.entry(*way).or_default();
            *entry = entry.and(*rule);
        }
        sum
    }
}

/// Returns `rule` for both directions of every link between two groups.
#[must_use]
pub fn between(ones: &[Seat], others: &[Seat], rule: Rule) -> Rules {
    let mut rules = Rules::new();
    for one in ones {
        for other in others.iter().filter(|other| *other != one) {
            rules.insert((*one, *other), rule);
            rules.insert((*other, *one), rule);
        }
    }
    rules
}

/// Runs a program with `input` on its standard input. Returns its output.
///
/// # Errors
/// When it does not start, or fails. The error includes its stderr.
pub async fn tool(program: &[&str], input: &str) -> Result<String> {
    use tokio::io::AsyncWriteExt as _;
    let (name, arguments) = program.split_first().context("no program")?;
    let mut command = Command::new(name);
    command
        .args(arguments)
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .kill_on_drop(true);
    let mut child = command
        .spawn()
        .with_context(|| format!("{name} does not start"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).await?;
    }
    let output = child.wait_with_output().await?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("{}: {}", program.join(" "), said.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake fabric that stores the rules, and adds ten packets per link each time its counters are read.
    #[derive(Default)]
    struct Paper(std::sync::Mutex<(Rules, BTreeMap<Way, u64>)>);

    #[async_trait]
    impl Fabric for Paper {
        fn name(&self) -> &'static str {
            "paper"
        }
        async fn attach(&self, _: Seat) -> Result<()> {
            Ok(())
        }
        async fn apply(&self, rules: &Rules) -> Result<()> {
            self.0.lock().unwrap().0 = rules.clone();
            Ok(())
        }
        async fn struck(&self) -> Result<BTreeMap<Way, u64>> {
            let mut state = self.0.lock().unwrap();
            let (rules, counts) = &mut *state;
            for way in rules.keys() {
                *counts.entry(*way).or_default() += 10;
            }
            Ok(counts.clone())
        }
    }

    #[tokio::test]
    async fn overlapping_network_faults_can_be_removed_independently() {
        let fabric = Arc::new(Paper::default());
        let net = Net::new(Some(Arc::clone(&fabric) as Arc<dyn Fabric>));
        let [one, two, three] = [1, 2, 3].map(Seat::Replica);
        let rules = || fabric.0.lock().unwrap().0.clone();
        let cut = net.put(between(&[one], &[two, three], Rule::CUT)).await.unwrap();
        assert_eq!(rules().len(), 4);
        let lossy = Rule {
            loss: 20,
            ..Rule::NONE
        };
        let loss = net.put(between(&[one], &[two], lossy)).await.unwrap();
        assert_eq!(rules()[&(one, two)], Rule { cut: true, ..lossy });
        // Four links in the first layer, and two counter reads since it was added.
        assert_eq!(net.lift(cut).await.unwrap(), 80);
        assert_eq!(rules().len(), 2);
        assert_eq!(net.lift(loss).await.unwrap(), 20 * 2);
        assert!(rules().is_empty());
    }

    #[test]
    fn network_endpoint_can_be_found_from_its_address() {
        for seat in [Seat::Clients, Seat::Replica(3), Seat::Host(12)] {
            assert_eq!(Seat::at(&seat.address()), Some(seat));
        }
        assert_eq!(
            [Seat::at("10.77.9.1"), Seat::at("10.1.1.1"), Seat::at("x")],
            [None, None, None]
        );
    }

    #[test]
    fn combining_two_link_rules_keeps_the_stricter_values() {
        let both = Rule {
            rate: 5,
            ..Rule::NONE
        }
        .and(Rule {
            rate: 3,
            loss: 1,
            ..Rule::NONE
        });
        assert_eq!((both.rate, both.loss), (3, 1));
    }

    #[tokio::test]
    async fn network_faults_are_rejected_on_loopback() {
        let error = Net::new(None).put(Rules::new()).await.unwrap_err();
        assert!(error.to_string().contains("doctor"));
    }
}
