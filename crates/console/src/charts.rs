//! Computes the geometry of bar charts, the cluster diagram and QR codes. The templates draw them as SVG.

use std::f64::consts::{FRAC_PI_2, TAU};

use palyra_proto::cluster::v1::{ReplicaStatus, StatusResponse};
use qrcode::{Color, EcLevel, QrCode};

use crate::view::tone;
use crate::words::{count, grouped, spaced};

/// The maximum number of nodes drawn around one replica. Larger counts are scaled down.
const SPOKES: u64 = 15;

/// A stacked bar chart, 1,000 units long.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bar {
    /// The colour class, start and length of each segment.
    pub(crate) shares: Vec<(&'static str, u64, u64)>,
    pub(crate) legend: String,
}

impl Bar {
    /// Builds a bar from state counts, largest first. Each segment has a minimum length so that it stays visible.
    pub(crate) fn of(mut counts: Vec<(&str, u64)>) -> Bar {
        counts.retain(|(_, count)| *count > 0);
        counts.sort_by_key(|(_, count)| u64::MAX - count);
        let total: u64 = counts.iter().map(|(_, count)| count).sum();
        let room = 1_000_u64.saturating_sub(20 * counts.len() as u64);
        let (mut bar, mut at) = (Bar::default(), 0);
        for (state, count) in &counts {
            let length = 20 + room * count / total;
            bar.shares.push((tone(state), at, length));
            at += length;
        }
        bar.legend = legend(&counts);
        bar
    }

    /// Builds a meter of `used` against `limit`. It turns amber at 80 %, and red at the limit.
    pub(crate) fn filled(used: u64, limit: u64, legend: &str) -> Bar {
        let (tone, length) = match (u128::from(used) * 1_000).checked_div(limit.into()) {
            Some(length @ ..800) => ("busy", length as u64),
            Some(length @ ..1_000) => ("warn", length as u64),
            _ => ("bad", 1_000),
        };
        Bar {
            shares: vec![(tone, 0, length)],
            legend: legend.to_owned(),
        }
    }

    /// Builds a progress bar. It keeps the order of the states, and uses their names as classes.
    pub(crate) fn in_order(counts: &[(&'static str, u64)]) -> Bar {
        const SHORTEST: u64 = 4;
        let counts = Vec::from_iter(counts.iter().copied().filter(|(_, count)| *count > 0));
        let total: u64 = counts.iter().map(|(_, count)| count).sum();
        let room = 1_000_u64.saturating_sub(SHORTEST * counts.len() as u64);
        let (mut shares, mut at, mut so_far) = (Vec::new(), 0, 0);
        for (state, count) in &counts {
            so_far += count;
            let end = SHORTEST * (shares.len() as u64 + 1) + room * so_far / total;
            shares.push((*state, at, end - at));
            at = end;
        }
        let legend = legend(&counts);
        Bar { shares, legend }
    }
}

fn legend(counts: &[(&str, u64)]) -> String {
    let named = counts
        .iter()
        .map(|(state, count)| format!("{} {}", grouped(*count), spaced(state)));
    Vec::from_iter(named).join(" · ")
}

/// The cluster diagram: replicas on an ellipse, their nodes around them, and lines from the leader.
#[derive(Debug)]
pub(crate) struct Diagram {
    pub(crate) replicas: Vec<Dot>,
    pub(crate) leader: Option<(f64, f64)>,
    pub(crate) description: String,
}

#[derive(Debug)]
pub(crate) struct Dot {
    pub(crate) x: f64,
    pub(crate) y: f64,
    pub(crate) tone: &'static str,
    pub(crate) name: String,
    pub(crate) about: String,
    pub(crate) nodes: Vec<(f64, f64)>,
}

impl Diagram {
    pub(crate) fn of(status: &StatusResponse) -> Diagram {
        let all = &status.replicas;
        let most = all
            .iter()
            .map(|replica| replica.sessions)
            .max()
            .unwrap_or(0)
            .max(SPOKES);
        let (height, middle) = match all.len() {
            1 => (0.0, 135.0),
            3 => (86.0, 152.0),
            _ => (70.0, 134.0),
        };
        let dot = |(place, replica): (usize, &ReplicaStatus)| {
            let angle = TAU * place as f64 / all.len() as f64 - FRAC_PI_2;
            let (x, y) = (
                (240.0 + 170.0 * angle.cos()).round(),
                (middle + height * angle.sin()).round(),
            );
            let spokes = (replica.sessions * SPOKES).div_ceil(most);
            let node = |spoke: u64| {
                let towards =
                    0.2 * (spoke as f64 - (spokes - 1) as f64 / 2.0) - FRAC_PI_2 + 0.5 * angle.cos();
                let far = if spoke.is_multiple_of(2) { 40.0 } else { 50.0 };
                (
                    (x + far * towards.cos()).round(),
                    (y + far * towards.sin()).round(),
                )
            };
            let about = match replica.reachable {
                true => format!("{} · {}", replica.role, count(replica.sessions, "node")),
                false => replica.role.clone(),
            };
            Dot {
                x,
                y,
                tone: tone(&replica.role),
                name: replica.name.chars().take(20).collect(),
                about,
                nodes: (0..spokes).map(node).collect(),
            }
        };
        let replicas: Vec<Dot> = all.iter().enumerate().map(dot).collect();
        let leader = all
            .iter()
            .position(|replica| replica.id == status.leader_id && replica.reachable);
        let told: Vec<String> = replicas
            .iter()
            .map(|dot| format!("{}: {}", dot.name, dot.about))
            .collect();
        Diagram {
            leader: leader.map(|place| (replicas[place].x, replicas[place].y)),
            description: told.join("; "),
            replicas,
        }
    }
}

/// A QR code as a single SVG path, including the quiet zone.
#[derive(Debug)]
pub(crate) struct Qr {
    pub(crate) side: usize,
    pub(crate) path: String,
}

impl Qr {
    pub(crate) fn of(text: &str) -> Option<Qr> {
        let code = QrCode::with_error_correction_level(text, EcLevel::L).ok()?;
        let width = code.width();
        let dark = code
            .into_colors()
            .into_iter()
            .enumerate()
            .filter(|(_, colour)| *colour == Color::Dark);
        let squares: Vec<String> = dark
            .map(|(at, _)| format!("M{} {}h1v1h-1z", at % width + 4, at / width + 4))
            .collect();
        Some(Qr {
            side: width + 8,
            path: squares.concat(),
        })
    }
}
