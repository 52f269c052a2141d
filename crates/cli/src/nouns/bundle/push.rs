//! `palyra bundle push`: uploads a bundle file's head and archives, and adds the version to the cluster.

use std::io::Seek as _;
use std::path::PathBuf;

use clap::Args;
use palyra_bundle::{Bundle, Head, Scratch, Signature};
use palyra_client::Client;
use palyra_client::blob::{FileRef, Holder, QUIET, Source, Transfers, parse_digest};
use palyra_proto::bundle::v1::{BundleInfo, PushBundleRequest};

use super::local::failure;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::progress::{Bar, RateOption};
use crate::shared::teams;

/// The options of `palyra bundle push`.
#[derive(Debug, Args)]
pub(crate) struct Push {
    /// The file that `palyra bundle pack` wrote
    file: PathBuf,
    /// Hand the bundle's name over to this operator. Default: the first operator to push a name owns it
    #[arg(long, value_name = "OPERATOR", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    owner: Option<String>,
    /// From now on, show the bundle only to people who have all these teams. Default for a new name: your teams, or
    /// else none, which shows it to everyone
    #[arg(long = "team", alias = "teams", value_name = "TEAM", value_delimiter = ',', value_parser = teams::parse_name)]
    teams: Vec<String>,
    #[command(flatten)]
    rate: RateOption,
}

impl Push {
    pub(super) async fn run(self, global: &Global, client: &Client) -> Result {
        let file = Bundle::open(&self.file).map_err(failure)?;
        // A version never changes, so a damaged file must not take its number.
        file.check()
            .map_err(|error| failure(error.at(self.file.display())))?;
        teams::require(client, !self.teams.is_empty()).await?;
        let transfers = self.rate.transfers(client);
        let mut request = PushBundleRequest {
            request_id: global.request_id(),
            head_digest: upload_head(&transfers, file.head()).await?,
            owner: self.owner.unwrap_or_default(),
            teams: self.teams,
            dry_run: true,
        };
        let known = client.push_bundle(request.clone()).await?.bundle;
        // The replicas skip the bytes that they have, so this also replaces the blobs that a restore has lost.
        for archive in &file.head().manifest().archives {
            let (name, mut reader) = (
                archive.file_name(),
                file.archive(&archive.platform).map_err(failure)?.into_inner(),
            );
            let source = (reader.stream_position())
                .and_then(|offset| Ok(Source::file(&name, reader)?.range(offset, archive.size)))
                .map_err(|error| Failure::file("read", &self.file, &error))?;
            let (source, bar) = (
                source.with_digest(parse_digest(&archive.digest)?),
                Bar::new(&name),
            );
            (transfers.upload_from(&source, &Holder::default(), &|progress| bar.show(progress))).await?;
        }
        if let Some(known) = &known
            && let Some(head) = combine(&transfers, file.head(), known).await?
        {
            request.head_digest = upload_head(&transfers, &head).await?;
        }
        request.dry_run = false;
        let change = client.push_bundle(request).await?;
        let it = change.bundle.clone().unwrap_or_default();
        let outcome = match known {
            _ if !change.changed => "unchanged",
            Some(_) => "updated",
            None => "pushed",
        };
        let mut facts = vec![(outcome, super::label(&it))];
        facts.extend(super::facts(&it));
        global.out().message(&change, change.write.into(), &facts)?;
        if global.out().format.is_table() {
            note(&format!("next: {}", super::install_command(&it)));
        }
        Ok(())
    }
}

async fn upload_head(transfers: &Transfers, head: &Head) -> Result<String> {
    let source = Source::bytes("the manifest", head.encode());
    Ok(transfers
        .upload_from(&source, &Holder::default(), QUIET)
        .await?
        .digest)
}

/// Returns a head with the signatures of both the file and the cluster, if each has one that the other lacks.
async fn combine(transfers: &Transfers, own: &Head, known: &BundleInfo) -> Result<Option<Head>> {
    let signers = Vec::from_iter(
        own.signers()
            .map_err(failure)?
            .iter()
            .map(|key| key.fingerprint()),
    );
    if known.signers.iter().all(|key| signers.contains(key)) {
        return Ok(None);
    }
    if signers.iter().all(|key| known.signers.contains(key)) {
        note("the cluster has further signatures of this version, and keeps them");
        return Ok(None);
    }
    let scratch = Scratch::beside(&std::env::temp_dir().join("head")).map_err(failure)?;
    let path = scratch.path().join("head");
    let blob = FileRef {
        name: "the manifest".to_owned(),
        digest: known.head_digest.clone(),
        size: known.head_size,
    };
    let holder = Holder {
        kind: "bundle".to_owned(),
        id: super::label(known),
    };
    transfers.download(&blob, &holder, &path, QUIET).await?;
    let bytes = std::fs::read(&path).map_err(|error| Failure::file("read", &path, &error))?;
    let mut signatures = Head::decode(&bytes).map_err(failure)?.signatures().to_vec();
    let is_new = |text: &&String| {
        Signature::parse(text).is_ok_and(|it| !known.signers.contains(&it.key().fingerprint()))
    };
    signatures.extend(own.signatures().iter().filter(is_new).cloned());
    Head::new(own.manifest_bytes().to_vec(), signatures)
        .map(Some)
        .map_err(failure)
}
