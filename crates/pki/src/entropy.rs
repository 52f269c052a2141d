//! [`Entropy`] is this crate's source of randomness, supplied by the caller.
//!
//! Production passes the operating system's generator. A simulation passes a seeded one, and so gets the same keys and
//! secrets in every run.

use opaque_ke::rand::{self, CryptoRng, RngCore};

/// A source of cryptographic randomness that the caller owns.
///
/// It is implemented for any `FnMut(&mut [u8])`, so `&mut platform::fill_random` can be passed directly.
pub trait Entropy {
    /// Fills `out` with unpredictable bytes. There is no error result: a source that fails must abort.
    fn fill(&mut self, out: &mut [u8]);
}

impl<F: FnMut(&mut [u8])> Entropy for F {
    fn fill(&mut self, out: &mut [u8]) {
        self(out);
    }
}

/// Draws a fixed number of bytes.
pub(crate) fn draw<const N: usize>(rng: &mut dyn Entropy) -> [u8; N] {
    let mut out = [0u8; N];
    rng.fill(&mut out);
    out
}

/// Adapts [`Entropy`] to the random number traits that `opaque-ke` needs.
pub(crate) struct Adapter<'a>(pub(crate) &'a mut dyn Entropy);

impl RngCore for Adapter<'_> {
    fn next_u32(&mut self) -> u32 {
        u32::from_le_bytes(draw(self.0))
    }

    fn next_u64(&mut self) -> u64 {
        u64::from_le_bytes(draw(self.0))
    }

    fn fill_bytes(&mut self, dest: &mut [u8]) {
        self.0.fill(dest);
    }

    fn try_fill_bytes(&mut self, dest: &mut [u8]) -> Result<(), rand::Error> {
        self.0.fill(dest);
        Ok(())
    }
}

// `Entropy` has the same contract as `CryptoRng`: its bytes are unpredictable.
impl CryptoRng for Adapter<'_> {}
