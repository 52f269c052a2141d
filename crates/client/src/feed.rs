//! Server streams that continue at another replica when their connection is lost.
//!
//! [`Events`] follows the cluster's events, [`Follow`] reads the journal, and [`Revocation`] reports the progress of a
//! revocation. All three use the same reconnect loop.

mod events;
mod follow;
mod reconnect;
mod revocation;

use palyra_proto::journal::v1::journal_service_client::JournalServiceClient;
use tonic::transport::Channel;

pub use events::{Bookmark, Event, Events};
pub use follow::{Follow, Step};
pub use revocation::{Enforced, Revocation};

fn journal(channel: Channel) -> JournalServiceClient<Channel> {
    JournalServiceClient::new(channel).max_decoding_message_size(crate::MAX_ANSWER)
}
