//! Ranges that are streamed in chunks.

use kontiki_server::proto::etcdserverpb::{self as pb, range_request::SortOrder};
use prost::Message as _;
use tonic::{Code, Status};

use crate::harness::{Cluster, client::Client, runtime};

/// The default receive limit of gRPC clients.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Merges all chunks, as a client does.
async fn read_all(
    client: &mut Client,
    request: &pb::RangeRequest,
) -> Result<pb::RangeResponse, Status> {
    let mut pieces = client.range_stream(request.clone()).await?;
    let mut whole = Vec::new();
    while let Some(piece) = pieces.message().await? {
        let piece = piece.range_response.unwrap();
        assert!(piece.encoded_len() < MESSAGE_BYTES_MAX, "{} bytes at once", piece.encoded_len());
        piece.encode(&mut whole).unwrap();
    }
    Ok(pb::RangeResponse::decode(&whole[..]).unwrap())
}

async fn filled(cluster: &mut Cluster) -> Client {
    let mut client = cluster.client(0).await;
    for number in 0..100 {
        let key = format!("k{number:02}").into();
        let value = vec![b'v'; 100_000].into();
        client.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
    }
    client
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

#[test]
fn the_chunks_of_a_range_stream_equal_the_range_response() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = filled(&mut cluster).await;
        let from = |key: &'static str, end: &'static str| pb::RangeRequest {
            key: key.into(),
            range_end: end.into(),
            ..Default::default()
        };
        let requests = [
            all(),
            pb::RangeRequest { limit: 7, ..all() },
            pb::RangeRequest { limit: 50, keys_only: true, ..all() },
            pb::RangeRequest { limit: 100, ..all() },
            pb::RangeRequest { limit: 100, revision: 60, ..all() },
            pb::RangeRequest { limit: 30, revision: 60, serializable: true, ..all() },
            pb::RangeRequest { revision: 60, ..all() },
            pb::RangeRequest { count_only: true, limit: 3, ..all() },
            pb::RangeRequest { sort_order: SortOrder::Ascend.into(), ..all() },
            from("k50", ""),
            from("k5", ""),
            from("k90", "\0"),
            from("\0", "\0"),
            from("x", "a"),
        ];
        for request in requests {
            let whole = client.range(request.clone()).await.unwrap();
            let pieces = read_all(&mut client, &request).await.unwrap();
            assert!(
                pieces == whole,
                "{request:?}: {} and {} pairs",
                pieces.kvs.len(),
                whole.kvs.len()
            );
        }

        let refused = [
            (pb::RangeRequest::default(), Code::InvalidArgument, "etcdserver: key is not provided"),
            (
                pb::RangeRequest { sort_order: SortOrder::Descend.into(), ..all() },
                Code::Unimplemented,
                "RangeStream does not support custom sort orders",
            ),
            (
                pb::RangeRequest { min_mod_revision: 3, ..all() },
                Code::Unimplemented,
                "RangeStream does not support revision filters",
            ),
            (
                pb::RangeRequest { revision: 1000, ..all() },
                Code::OutOfRange,
                "etcdserver: mvcc: required revision is a future revision",
            ),
        ];
        for (request, code, text) in refused {
            let status = read_all(&mut client, &request).await.unwrap_err();
            assert_eq!((status.code(), status.message()), (code, text));
        }
    });
}

#[test]
fn a_range_stream_excludes_concurrent_writes_and_ends_on_compaction() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let mut client = filled(&mut cluster).await;
        let put = pb::PutRequest { key: "k99".into(), value: "new".into(), ..Default::default() };
        let mut pieces = client.range_stream(all()).await.unwrap();
        let first = pieces.message().await.unwrap().unwrap().range_response.unwrap();
        assert_eq!(first.header, None);
        let revision = client.put(put.clone()).await.unwrap().header.unwrap().revision;
        let mut last = first;
        while let Some(piece) = pieces.message().await.unwrap() {
            let piece = piece.range_response.unwrap();
            assert!(piece.kvs.iter().all(|pair| pair.value.len() == 100_000), "a later write");
            last = piece;
        }
        assert_eq!((last.count, last.header.unwrap().revision), (100, revision - 1));

        let mut pieces = client.range_stream(all()).await.unwrap();
        pieces.message().await.unwrap();
        let revision = client.put(put).await.unwrap().header.unwrap().revision;
        client.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        let ended = loop {
            match pieces.message().await {
                Ok(piece) => {
                    assert!(piece.is_some(), "an incomplete stream ended without an error");
                }
                Err(status) => break status,
            }
        };
        assert_eq!(ended.message(), "etcdserver: mvcc: required revision has been compacted");
    });
}
