//! The HTTP/2 settings and limits, compared with those of etcd's server, grpc-go.
//!
//! Clients are written against grpc-go, which never closes a connection for too many frames, resets
//! or streams. `h2` does by default. Where such a limit is lifted here, backpressure replaces it.
//! The table lists every option of [`h2::server::Builder`]. Review it when upgrading `h2`.
//!
//! | Option | `h2` | grpc-go in etcd | Here |
//! | --- | --- | --- | --- |
//! | `initial_window_size` | 64 KiB | 64 KiB, grows to 16 MiB | [`STREAM_WINDOW_BYTES`], more for a distant client |
//! | `initial_connection_window_size` | 64 KiB | the same, and released on receipt | [`CONNECTION_WINDOW_BYTES`], plus parked bytes |
//! | `max_concurrent_streams` | not sent | not sent if unlimited | as grpc-go, and at most 2³¹−1 |
//! | `max_frame_size` | 16 KiB | 16 KiB | default |
//! | `header_table_size` | 4 KiB | 4 KiB | default |
//! | `max_header_list_size` | 16 MiB | 16 MiB | [`FIELDS_BYTES_MAX`], because headers are in memory before they are charged |
//! | `data_frame_budget` | half the connection window | no limit | no limit |
//! | `max_local_error_reset_streams` | 1,024 per connection | no limit; pauses reading | the same as grpc-go |
//! | `max_pending_accept_reset_streams` | 20 | no limit | [`PENDING_RESETS_MAX`] |
//! | `max_concurrent_reset_streams` | 8,192 without a stream limit | ignores frames of any closed stream | [`RECENT_RESETS_MAX`] |
//! | `reset_stream_duration` | 5 s | as above | default, which covers a round trip |
//! | `max_send_buffer_size` | 400 KiB | 64 KiB | default; a large response stays charged while it is queued |
//! | `enable_connect_protocol` | off | off | default; WebSockets use HTTP/1.1 |
//!
//! `h2` has one relevant limit without an option: it closes a connection after 100 empty DATA frames
//! that do not end a stream. A gRPC message is never empty on the wire.

use crate::net::http2_fields::FIELDS_BYTES_MAX;

/// The initial flow control window of a stream, and thus the most that a request holds before it is
/// admitted. Most requests fit. A larger one takes a round trip per window, until the window of all
/// streams on its connection is widened. `h2` cannot enlarge the window of a single stream.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// The flow control window of a connection. An adaptive window would cost a ping per measurement.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The maximum payload of a frame.
pub(crate) const FRAME_BYTES: usize = 16 << 10;

/// The limit on requests that are canceled before they are accepted. Exceeding it closes the
/// connection, but the read quota admits far fewer cancellations per turn.
const PENDING_RESETS_MAX: usize = 10_000;

/// Late frames are ignored on this many reset streams. On others, each causes another reset.
const RECENT_RESETS_MAX: usize = 1_000;

/// The largest stream limit that is advertised. grpc-java's OkHttp transport reads it as a signed
/// integer, and opens no stream if that is negative.
const STREAMS_MAX: u32 = u32::MAX / 2;

/// A `streams_max` of `u32::MAX` means unlimited.
pub(super) fn builder(streams_max: u32) -> h2::server::Builder {
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(FIELDS_BYTES_MAX)
        // A client may fill its window with tiny frames, such as lease renewals, which `inbound`
        // coalesces. No finite budget would last, because discarded frames are never refunded.
        .data_frame_budget(usize::MAX)
        // Late data of a rejected request counts as an error, and the count never decreases.
        // `throttle` bounds the queued resets instead.
        .max_local_error_reset_streams(None)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_concurrent_reset_streams(RECENT_RESETS_MAX);
    if streams_max != u32::MAX {
        builder.max_concurrent_streams(streams_max.min(STREAMS_MAX));
    }
    builder
}
