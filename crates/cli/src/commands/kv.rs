//! The `put`, `get`, `del` and `compact` commands. Transaction lines use the same flags.

use std::{
    ffi::{OsStr, OsString},
    io::{self, Read as _},
    os::unix::ffi::OsStrExt as _,
};

use clap::{Args, ValueEnum};
use kontiki_server::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
    range_request::{SortOrder, SortTarget},
};
use tonic::Status;

use crate::{
    client::{ClientArgs, Connection},
    failure::Failure,
    key_range::range,
};

#[derive(Args, Debug)]
pub(crate) struct PutArgs {
    /// Key to set
    key: OsString,

    /// Value to set; read from stdin if omitted
    value: Option<OsString>,

    /// ID of the lease to attach the key to, in hexadecimal
    #[arg(long, value_name = "ID", value_parser = parse_lease, default_value = "0")]
    #[arg(hide_default_value = true)]
    lease: i64,

    /// Print the previous key-value pair
    #[arg(long)]
    prev_kv: bool,

    /// Keep the key's current value
    #[arg(long, conflicts_with = "value")]
    ignore_value: bool,

    /// Keep the key's current lease
    #[arg(long)]
    ignore_lease: bool,
}

impl PutArgs {
    /// `None` if the command line has no value, and needs one.
    pub(super) fn request(&self) -> Option<PutRequest> {
        let value = if self.ignore_value { Some(OsStr::new("")) } else { self.value.as_deref() };
        value.map(|value| self.request_with(value.as_bytes().to_vec()))
    }

    fn request_with(&self, value: Vec<u8>) -> PutRequest {
        PutRequest {
            key: self.key.as_bytes().to_vec().into(),
            value: value.into(),
            lease: self.lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct GetArgs {
    /// Key, or start of the range
    key: OsString,

    /// End of the range (exclusive)
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    end: Option<OsString>,

    /// Match all keys with the prefix KEY
    #[arg(long, conflicts_with = "from_key")]
    prefix: bool,

    /// Match all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,

    /// Revision to read at (default: the latest)
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    #[arg(allow_negative_numbers = true)]
    rev: i64,

    /// Maximum number of keys to return (default: unlimited)
    #[arg(long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    #[arg(allow_negative_numbers = true)]
    limit: i64,

    /// Sort order
    #[arg(long, value_enum, ignore_case = true)]
    order: Option<Order>,

    /// Field to sort by
    #[arg(long, value_enum, ignore_case = true)]
    sort_by: Option<SortBy>,

    /// Omit the values
    #[arg(long, conflicts_with = "count_only")]
    keys_only: bool,

    /// Print only the number of keys
    #[arg(long)]
    count_only: bool,

    /// Read consistency: `l` (linearizable) or `s` (serializable, which may return stale data)
    #[arg(long, value_enum, default_value = "l", hide_possible_values = true)]
    consistency: Consistency,

    /// Stream the response in chunks to limit the server's memory use
    #[arg(long)]
    stream: bool,

    /// Print only the values (with `-w simple`)
    #[arg(long)]
    pub(super) print_value_only: bool,

    /// Return only keys last modified at or after this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    min_mod_rev: i64,

    /// Return only keys last modified at or before this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    max_mod_rev: i64,

    /// Return only keys created at or after this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    min_create_rev: i64,

    /// Return only keys created at or before this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    max_create_rev: i64,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Order {
    Ascend,
    Descend,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum SortBy {
    Key,
    Version,
    Create,
    Modify,
    Value,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Consistency {
    #[value(alias = "linearizable")]
    L,
    #[value(alias = "serializable")]
    S,
}

impl GetArgs {
    pub(super) fn request(&self) -> RangeRequest {
        let (key, range_end) = range(&self.key, self.end.as_deref(), self.prefix, self.from_key);
        RangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            limit: self.limit,
            revision: self.rev,
            sort_order: self.sort_order().into(),
            sort_target: self.sort_target().into(),
            serializable: matches!(self.consistency, Consistency::S),
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev,
            max_mod_revision: self.max_mod_rev,
            min_create_revision: self.min_create_rev,
            max_create_revision: self.max_create_rev,
        }
    }

    fn sort_order(&self) -> SortOrder {
        match self.order {
            None => SortOrder::None,
            // This is the default order, so the server can skip sorting and stop at the limit.
            Some(Order::Ascend) if self.sort_target() == SortTarget::Key => SortOrder::None,
            Some(Order::Ascend) => SortOrder::Ascend,
            Some(Order::Descend) => SortOrder::Descend,
        }
    }

    fn sort_target(&self) -> SortTarget {
        match self.sort_by {
            None | Some(SortBy::Key) => SortTarget::Key,
            Some(SortBy::Version) => SortTarget::Version,
            Some(SortBy::Create) => SortTarget::Create,
            Some(SortBy::Modify) => SortTarget::Mod,
            Some(SortBy::Value) => SortTarget::Value,
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct DelArgs {
    /// Key, or start of the range
    key: OsString,

    /// End of the range (exclusive)
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    end: Option<OsString>,

    /// Match all keys with the prefix KEY
    #[arg(long, conflicts_with = "from_key")]
    prefix: bool,

    /// Match all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,

    /// Accepted for etcdctl, where it confirms that END is intended
    #[arg(long, hide = true)]
    range: bool,

    /// Print the deleted key-value pairs
    #[arg(long)]
    prev_kv: bool,
}

impl DelArgs {
    pub(super) fn request(&self) -> DeleteRangeRequest {
        let (key, range_end) = range(&self.key, self.end.as_deref(), self.prefix, self.from_key);
        DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: self.prev_kv }
    }
}

#[derive(Args, Debug)]
pub(crate) struct CompactArgs {
    /// Oldest revision to keep
    #[arg(allow_negative_numbers = true)]
    revision: i64,

    /// Wait until the compacted revisions are removed from disk
    #[arg(long)]
    physical: bool,
}

pub(super) fn parse_lease(text: &str) -> Result<i64, String> {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    i64::from_str_radix(digits, 16).map_err(|_| {
        "expected a hexadecimal lease ID, as printed by `kontiki lease list`".to_owned()
    })
}

pub(super) async fn put(
    args: &PutArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let request = match args.request() {
        Some(request) => request,
        None => args.request_with(value_of_stdin()?),
    };
    let mut server = client.connect().await?;
    let answer = client.with_timeout(server.put(request)).await?;
    Ok(client.output(stdout).put(&answer)?)
}

fn value_of_stdin() -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    io::stdin()
        .read_to_end(&mut value)
        .map_err(|error| Failure::input(format!("cannot read the value from stdin: {error}")))?;
    if value.is_empty() {
        return Err(Failure::usage(
            "put requires a value; pass it as the second argument or on stdin",
        ));
    }
    Ok(value)
}

/// Merges the chunks of a response. The last one carries the header, `count` and `more`.
async fn whole_range(
    server: &mut Connection,
    request: RangeRequest,
) -> Result<RangeResponse, Status> {
    let mut pieces = server.range_stream(request).await?;
    let mut pairs = Vec::new();
    let mut last = RangeResponse::default();
    while let Some(piece) = pieces.message().await? {
        last = piece.range_response.unwrap_or_default();
        pairs.append(&mut last.kvs);
    }
    Ok(RangeResponse { kvs: pairs, ..last })
}

pub(super) async fn get(
    args: &GetArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    let answer = if args.stream {
        client.read_with_timeout(whole_range(&mut server, args.request())).await?
    } else {
        client.read_with_timeout(server.range(args.request())).await?
    };
    let mut output = client.output(stdout);
    if args.count_only {
        Ok(output.count(&answer)?)
    } else if args.print_value_only {
        Ok(output.values(&answer)?)
    } else {
        Ok(output.get(&answer)?)
    }
}

pub(super) async fn del(
    args: &DelArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    let answer = client.with_timeout(server.delete_range(args.request())).await?;
    Ok(client.output(stdout).del(&answer)?)
}

pub(super) async fn compact(
    args: &CompactArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let request = CompactionRequest { revision: args.revision, physical: args.physical };
    let mut server = client.connect().await?;
    client.with_timeout(server.compact(request)).await?;
    writeln!(stdout, "compacted revision {}", args.revision)?;
    Ok(())
}
