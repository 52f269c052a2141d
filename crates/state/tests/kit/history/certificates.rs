//! Generates certificate commands for random test histories: renewals, clones, recoveries and rotations.

use bytes::Bytes;
use palyra_state::{Actor, Command, Id, cluster, identity};

use super::Step;
use crate::kit::{World, certificate, operator, replica, shown};

/// Builds the device's next renewal. Sometimes it has a stale counter, as if a clone had sent it.
pub(super) fn renewal(
    world: &World,
    device_id: Id,
    certificate: identity::NewCertificate,
    chance: u8,
) -> identity::RenewCertificate {
    let counter = identity::device(&world.state, device_id).map_or(0, |device| device.counter);
    identity::RenewCertificate {
        device_id,
        certificate,
        counter: counter + u64::from(!chance.is_multiple_of(4)),
        source: format!("192.0.2.{}", chance % 3),
    }
}

/// Picks an operator's command about certificates, or a device's recovery.
pub(super) fn command(world: &mut World, step: &Step) -> (Actor, Command) {
    // Prefer a device that is suspected of being cloned, so that the command that clears the suspicion gets tested.
    let suspected = |world: &mut World, name: &String| {
        let id = world.id(name);
        identity::device(&world.state, id).is_some_and(|device| device.suspicion.is_some())
    };
    let name = (0..5)
        .map(|at| format!("n{}", (step.two + at) % 5))
        .find(|name| step.one > 1 && suspected(world, name))
        .unwrap_or_else(|| format!("n{}", step.two));
    let device_id = world.id(&name);
    let root = operator("root");
    let device = identity::device(&world.state, device_id).unwrap_or_default();
    match step.actor % 8 {
        _ if step.one > 1 && device.suspicion.is_some() => {
            let clear = identity::ClearClone {
                device_id,
                reason: "one machine".to_owned(),
            };
            (root, clear.into())
        }
        0 | 1 => {
            let rotate = identity::RotateDevice {
                device_id,
                reason: "spring".to_owned(),
                deadline_ms: u64::from(step.one) * 1_000,
            };
            (root, rotate.into())
        }
        3 => {
            let recovery_ms = u64::from(step.one) * 80_000_000;
            (root, identity::SetPolicy { recovery_ms }.into())
        }
        4 => (
            shown_operator(world, "op1"),
            identity::ConfirmCertificate {}.into(),
        ),
        5 => {
            let announce = cluster::AnnounceCertificate {
                replica_id: 1,
                certificate: crate::kit::fingerprint(&format!("r1 {}", world.index)),
                not_after: world.at + 3_000_000,
            };
            (replica(1), announce.into())
        }
        _ => {
            let Actor::Node { fingerprint, .. } = shown(world, &name) else {
                unreachable!("it is one");
            };
            let recover = identity::RecoverDevice {
                device_id,
                certificate: identity::NewCertificate {
                    der: Bytes::from(format!("certificate {}", world.index)),
                    not_after: world.at + 3_000_000,
                    ..certificate(&format!("key {name} {}", step.one))
                },
                counter: device.counter + u64::from(step.one != 0),
                source: format!("192.0.2.{}", step.one),
                shown: fingerprint,
            };
            (replica(1), recover.into())
        }
    }
}

/// Returns the operator as an actor with its newest certificate.
pub(super) fn shown_operator(world: &World, name: &str) -> Actor {
    let newest = identity::certificates_of(&world.state, identity::CertificateKind::Operator, name).pop();
    match newest {
        Some(found) => Actor::Operator {
            name: name.to_owned(),
            fingerprint: found.fingerprint,
        },
        None => operator(name),
    }
}
