//! Parses the egress commands of test scripts.

use palyra_state::Command;
use palyra_state::egress::{Claim, RemoveProxy, SetPolicy};

use super::Args;
use crate::kit::attack::digest;
use crate::kit::egress;

pub(crate) fn command(args: &mut Args<'_>, name: &str) -> Command {
    match name {
        "egress.set_policy" => SetPolicy {
            expected_version: args.has("expect").map(|_| args.number("expect")),
            ..egress::allow(&args.text("host"))
        }
        .into(),
        "egress.trust_proxy" => {
            egress::trust(args.id("proxy"), &args.text("name"), &args.text("build")).into()
        }
        "egress.remove_proxy" => RemoveProxy {
            name: args.text("name"),
        }
        .into(),
        "egress.attest_proxy" => {
            let (proxy, nonce) = (args.id("proxy"), args.has("nonce").map(|nonce| digest(&nonce)));
            egress::attest(args.world, proxy, &args.text("build"), nonce).into()
        }
        "egress.refuse" => egress::refuse(claim(args), args.has("counts").is_some()).into(),
        "egress.use_secret" => egress::use_secret(claim(args), args.number("version")).into(),
        _ => panic!("no such command: {name}"),
    }
}

fn claim(args: &mut Args<'_>) -> Claim {
    let (lease_id, fence) = super::runs_script::lease(args);
    Claim {
        proxy_id: args.id("proxy"),
        lease_id,
        fence,
    }
}
