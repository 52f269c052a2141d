//! The handler of `CallMcp`. The server implements the protocol, as an [`McpServer`], because its tools use the table
//! of calls.

use std::sync::OnceLock;

use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use palyra_proto::mcp::v1::{CallMcpRequest, CallMcpResponse};

use crate::base::caller::{Answers, Origin};
use crate::base::error::Error;
use crate::control::Control;

/// Handles one message of the Model Context Protocol for an operator.
pub type McpServer =
    fn(Control, Origin, CallMcpRequest) -> BoxFuture<'static, Result<CallMcpResponse, Error>>;

impl Control {
    /// Installs the function that handles MCP messages. Later calls have no effect.
    pub fn serve_mcp_with(&self, server: McpServer) {
        let _ = self.handle().local::<OnceLock<McpServer>>().set(server);
    }

    /// Returns the response as a stream, because the transports close a stream when its credential is revoked.
    pub(crate) fn call_mcp(
        &self,
        origin: Origin,
        request: CallMcpRequest,
    ) -> std::future::Ready<Result<Answers<CallMcpResponse>, Error>> {
        let server = self.handle().local::<OnceLock<McpServer>>().get().copied();
        let answers = server.map(|server| stream::once(server(self.clone(), origin, request)).boxed());
        std::future::ready(answers.ok_or(Error::Unavailable { leader_hint: None }))
    }
}
