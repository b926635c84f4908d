//! An encoded response in the session table.

use std::ops::Deref;

use kontiki_raft::Bytes;

/// The longest response that needs no allocation. [`Cached`] then has the size of [`Bytes`].
const INLINE_BYTES: u8 = 23;

#[derive(Clone, Debug)]
pub(crate) enum Cached {
    Inline { length: u8, bytes: [u8; INLINE_BYTES as usize] },
    Shared(Bytes),
}

impl Cached {
    #[inline]
    pub(crate) fn copy_of(response: &[u8]) -> Self {
        let Ok(length @ ..=INLINE_BYTES) = u8::try_from(response.len()) else {
            return Self::Shared(Bytes::copy_from_slice(response));
        };
        let mut bytes = [0; INLINE_BYTES as usize];
        bytes[..response.len()].copy_from_slice(response);
        Self::Inline { length, bytes }
    }

    pub(crate) fn into_bytes(self) -> Bytes {
        match self {
            Self::Inline { .. } => Bytes::copy_from_slice(&self),
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Deref for Cached {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Inline { length, bytes } => &bytes[..usize::from(*length)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl PartialEq for Cached {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}
