//! The environment of a component: wasmtime's settings, the interfaces that it can import, and its memory limit.

use std::fmt;

use wasmtime::component::{Linker, ResourceTable};
use wasmtime::{Config, Engine, ResourceLimiter, Result};
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView};
use wasmtime_wasi_http::{WasiHttpCtx, WasiHttpCtxView, WasiHttpView};

use crate::http::Proxy;

/// The state behind a running component's imports.
pub(crate) struct Host {
    pub(crate) wasi: WasiCtx,
    pub(crate) http: WasiHttpCtx,
    pub(crate) proxy: Proxy,
    pub(crate) table: ResourceTable,
    pub(crate) memory: Memory,
}

pub(crate) fn target() -> String {
    format!("{}-unknown-linux-gnu", std::env::consts::ARCH)
}

pub(crate) fn engine() -> Result<Engine> {
    // Naming the target turns off the detection of processor features, which would make digests differ in a fleet.
    Engine::new(Config::new().target(&target())?)
}

pub(crate) fn linker(engine: &Engine) -> Result<Linker<Host>> {
    let mut linker = Linker::new(engine);
    // This includes `wasi:sockets`, which standard libraries import even if they do not use it. Its calls are denied.
    wasmtime_wasi::p2::add_to_linker_sync(&mut linker)?;
    wasmtime_wasi_http::p2::add_only_http_to_linker_sync(&mut linker)?;
    Ok(linker)
}

impl WasiView for Host {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView {
            ctx: &mut self.wasi,
            table: &mut self.table,
        }
    }
}

impl WasiHttpView for Host {
    fn http(&mut self) -> WasiHttpCtxView<'_> {
        WasiHttpCtxView {
            ctx: &mut self.http,
            table: &mut self.table,
            hooks: &mut self.proxy,
        }
    }
}

/// The limit on all linear memories and tables of a component together. It is also the error for exceeding it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Memory {
    limit: usize,
    used: usize,
}

impl Memory {
    /// Leaves a part of the lease's memory to the runner, so that this limit is reached before the kernel's.
    pub(crate) fn within(lease_bytes: usize) -> Self {
        Self {
            limit: lease_bytes - (lease_bytes / 2).min(64 << 20),
            used: 0,
        }
    }

    /// Stops the component at the limit. A mere refusal would surface as whatever its allocator makes of it.
    fn take(&mut self, bytes: usize) -> Result<bool> {
        self.used = self.used.saturating_add(bytes);
        if self.used > self.limit {
            return Err((*self).into());
        }
        Ok(true)
    }
}

impl ResourceLimiter for Memory {
    fn memory_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> Result<bool> {
        Ok(maximum.is_none_or(|maximum| desired <= maximum) && self.take(desired - current)?)
    }

    fn table_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> Result<bool> {
        let bytes = (desired - current).saturating_mul(size_of::<usize>());
        Ok(maximum.is_none_or(|maximum| desired <= maximum) && self.take(bytes)?)
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = self.limit >> 20;
        write!(
            out,
            "the component needs more than its {mib} MiB of memory: raise the run's memory limit"
        )
    }
}

impl std::error::Error for Memory {}
