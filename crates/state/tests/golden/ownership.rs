//! Golden samples of the fields for shared ownership, which feature level 7 adds.

use palyra_state::access::{CreateToken, Token};
use palyra_state::{Actor, Envelope};

use crate::kit::samples::{Samples, add, id};

pub(super) fn samples(all: &mut Samples) {
    let token = Token {
        shared_ownership: true,
        ..Default::default()
    };
    add(all, "token.shared_ownership", &token);
    let create = CreateToken {
        shared_ownership: true,
        ..Default::default()
    };
    let entry = Envelope::new(id(9), Actor::System, create).encode();
    all.insert("command.access.create_token.shared_ownership".to_owned(), entry);
}
