//! Parses the operator and access commands of test scripts.

use palyra_state::{Command, access};

use super::Args;
use crate::kit::commands;

pub(crate) fn command(args: &mut Args<'_>, name: &str) -> Command {
    let given = access::Role::parse(&args.text("role"));
    let role = given.unwrap_or(access::Role::Viewer) as i32;
    let operator = args.text("name");
    match name {
        "access.add_operator" => access::AddOperator {
            name: operator,
            role,
            certificate: args.certificate(),
            restriction: None,
            terms: None,
        }
        .into(),
        "access.remove_operator" => access::RemoveOperator {
            name: operator,
            reason: args.text("reason"),
            transfer: None,
        }
        .into(),
        "access.recover_admin" => access::RecoverAdmin {
            name: operator,
            certificate: args.certificate(),
            asked_by: args.text("by"),
        }
        .into(),
        "access.create_token" => access::CreateToken {
            role,
            ttl_ms: args.has("ttl").map_or(3_600_000, |ttl| super::duration(&ttl)),
            issue_credentials: args.has("issue").is_some(),
            connect: args.has("connect").is_some(),
            ..match args.has("sign_in") {
                Some(secret) => commands::create_sign_in(&secret, 0),
                None => commands::create_token(&operator, 0),
            }
        }
        .into(),
        "access.open_session" => commands::open_session(&args.text("sign_in"), &operator).into(),
        "access.company_sign_in" => access::CompanySignIn {
            role: given.map(i32::from),
            ..commands::company_sign_in(&args.text("sub"), &args.text("login"), &operator)
        }
        .into(),
        "access.restore_operator" => commands::restore_operator(&operator).into(),
        "access.forget_operator" => crate::kit::shares::forget(&operator).into(),
        "access.set_limit" => crate::kit::shares::jobs(&operator, 100).into(),
        "access.revoke_token" => commands::revoke_token(&args.text("of"), &operator).into(),
        "access.set_role" => access::SetRole { name: operator, role }.into(),
        _ => crate::kit::rights::command(args.world, name, &args.args),
    }
}
