//! Handlers that create, list and revoke pairing codes: PINs and tickets.
//!
//! A code is returned once and not kept. The state holds only the sealed data needed to check a proof.

use palyra_pki::seal::Purpose;
use palyra_pki::{Pin, Ticket, pin, ticket};
use palyra_platform as platform;
use palyra_proto::common::v1::WriteInfo;
use palyra_proto::pairing::v1 as wire;
use palyra_state::pairing::{self as records, Code, CodeStatus, Method, MintCode, RevokeCode};
use palyra_state::{Id, Reply};

use crate::base::caller::Caller;
use crate::base::error::{Error, Refusal};
use crate::base::selector;
use crate::control::Control;

impl Control {
    /// Creates an eight-digit PIN.
    ///
    /// Fails with [`Refusal::ShownOnce`] if the request id already created a code, and with [`Error::Busy`] if too many
    /// are being created: each takes tens of milliseconds of CPU.
    pub async fn mint_pin(
        &self,
        caller: &Caller,
        request: wire::MintPinRequest,
    ) -> Result<wire::MintPinResponse, Error> {
        let code_id = self.fresh_id();
        let pin = Pin::generate(&mut platform::fill_random);
        let sealed = self.seal_pin(&pin, code_id).await?;
        let command = MintCode {
            code_id,
            method: Method::Pin as i32,
            sealed: sealed.into(),
            ttl_ms: request.ttl_ms,
            device_name: request.device_name,
        };
        let (code, write) = self.mint(caller, &request.request_id, command).await?;
        Ok(wire::MintPinResponse {
            pin: pin.grouped().to_string(),
            code: Some(code),
            write: Some(write),
        })
    }

    async fn seal_pin(&self, pin: &Pin, code_id: Id) -> Result<Vec<u8>, Error> {
        let _slot = self.minting().try_acquire().map_err(|_| Error::Busy {
            what: "PINs being created",
        })?;
        let (pin, kek, id) = (pin.clone(), self.kek()?, code_id.to_string());
        let made = platform::blocking(move || {
            let verifier =
                pin::mint(&pin, &id, &mut platform::fill_random).map_err(|error| error.to_string())?;
            kek.seal(
                Purpose::PinVerifier,
                id.as_bytes(),
                verifier.to_bytes(),
                &mut platform::fill_random,
            )
            .map_err(|error| error.to_string())
        });
        made.await.map_err(Error::Internal)
    }

    /// Creates a ticket, a 128-bit secret for automated pairing. Fails like [`Control::mint_pin`].
    pub async fn mint_ticket(
        &self,
        caller: &Caller,
        request: wire::MintTicketRequest,
    ) -> Result<wire::MintTicketResponse, Error> {
        let code_id = self.fresh_id();
        let ticket = Ticket {
            cluster_id: self.cluster_id().to_string(),
            id: code_id.to_string(),
            secret: ticket::Secret::generate(&mut platform::fill_random),
            root_pin: self.root_pin()?,
            endpoints: self.pairing_endpoints(),
        };
        let text = ticket
            .to_text()
            .map_err(|error| Error::Internal(format!("ticket: {error}")))?;
        let sealed = self
            .kek()?
            .seal(
                Purpose::TicketKey,
                ticket.id.as_bytes(),
                ticket.key().as_slice(),
                &mut platform::fill_random,
            )
            .map_err(|error| Error::Internal(error.to_string()))?;
        let command = MintCode {
            code_id,
            method: Method::Ticket as i32,
            sealed: sealed.into(),
            ttl_ms: request.ttl_ms,
            device_name: request.device_name,
        };
        let (code, write) = self.mint(caller, &request.request_id, command).await?;
        Ok(wire::MintTicketResponse {
            ticket: text.to_string(),
            code: Some(code),
            write: Some(write),
        })
    }

    async fn mint(
        &self,
        caller: &Caller,
        request_id: &str,
        command: MintCode,
    ) -> Result<(wire::CodeInfo, WriteInfo), Error> {
        let (request_id, code_id) = (self.request_id(request_id)?, command.code_id);
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::CodeMinted(minted) = written.reply else {
            return Err(self.unexpected_reply("pairing.mint_code"));
        };
        if minted.code_id != code_id {
            let what = format!("pairing code C{}", minted.number);
            return Err(Refusal::ShownOnce { what }.into());
        }
        self.applied(written.receipt).await?;
        let state = self.replica().view();
        let record = records::code(&state, code_id)
            .ok_or_else(|| Error::Internal(format!("code {code_id} is not where it was written")))?;
        Ok((code_info(record, self.now_ms(&state)), written.info))
    }

    /// Lists the open codes, oldest first. With `all`, lists closed codes too.
    pub async fn list_codes(
        &self,
        _caller: &Caller,
        request: wire::ListCodesRequest,
    ) -> Result<wire::ListCodesResponse, Error> {
        let (state, info) = self.read(request.read).await?;
        let now = self.now_ms(&state);
        let mut found = records::codes(&state);
        found.retain(|code| request.all || records::code_status(code, now) == CodeStatus::Open);
        Ok(wire::ListCodesResponse {
            codes: found.into_iter().map(|code| code_info(code, now)).collect(),
            read: Some(info),
        })
    }

    /// Revokes a pairing code. Rejected if the code is unknown or not open.
    pub async fn revoke_code(
        &self,
        caller: &Caller,
        request: wire::RevokeCodeRequest,
    ) -> Result<wire::RevokeCodeResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        self.barrier().await?;
        let code_id = selector::code(&self.replica().view(), &request.code)?;
        let command = RevokeCode {
            code_id,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::RevokeCodeResponse {
            write: Some(written.info),
        })
    }
}

fn code_info(record: Code, now: u64) -> wire::CodeInfo {
    let status = records::code_status(&record, now);
    wire::CodeInfo {
        id: record.id.to_string(),
        number: record.number,
        method: record.method().as_str().to_owned(),
        status: status.as_str().to_owned(),
        created_at_ms: record.created_at,
        expires_at_ms: record.expires_at,
        attempts: u32::try_from(record.attempts.len()).unwrap_or(u32::MAX),
        issued_by: record.issued_by,
        device_name: record.device_name,
    }
}
