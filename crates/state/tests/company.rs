//! Tests of the limits of company sign-in. `scripts/company.txt` tests its rules.

use palyra_state::access::{self, CompanySignIn};
use palyra_state::limits;

use crate::kit::{World, commands, id_at, replica};

#[test]
fn company_sign_in_limits_the_number_of_sessions_and_the_login_length() {
    let mut world = World::born();
    world.raise_level(4);
    let login = "x".repeat(limits::REASON_MAX);
    for number in 0..=limits::TOKENS as u64 {
        let sign_in = commands::company_sign_in("1", &login, &number.to_string());
        world.accept(
            replica(1),
            CompanySignIn {
                session: id_at(world.at, number),
                ..sign_in
            },
        );
    }
    assert_eq!(access::tokens(&world.state, None).len(), limits::TOKENS);
    assert!(access::token(&world.state, access::token_key(b"0")).is_none());
    world.accept(replica(1), commands::company_sign_in("2", &login, "namesake"));
    world.refuse(
        "E0906",
        replica(1),
        commands::company_sign_in("3", &(login + "x"), "longer"),
    );
}
