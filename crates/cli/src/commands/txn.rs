//! The `txn` command: reads a transaction in etcdctl's text format and sends it.

use std::io::{self, IsTerminal as _, Read as _};

use clap::Args;

use super::txn_text;
use crate::{client::ClientArgs, failure::Failure, text_file};

#[derive(Args, Debug)]
pub(crate) struct TxnArgs {
    /// Prompt for the comparisons and requests
    #[arg(short, long)]
    interactive: bool,
}

pub(super) async fn txn(
    args: &TxnArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let transaction = if args.interactive || io::stdin().is_terminal() {
        txn_text::prompt(io::stdin(), stdout)?
    } else {
        txn_text::parse(&text_of_stdin()?)?
    };
    let mut server = client.connect().await?;
    let answer = client.with_timeout(server.txn(transaction)).await?;
    Ok(client.output(stdout).txn(&answer)?)
}

fn text_of_stdin() -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let read = io::stdin().read_to_end(&mut bytes);
    read.map_err(|error| Failure::input(format!("cannot read stdin: {error}")))?;
    text_file::decode(&bytes)
        .map_err(|why| Failure::input(format!("cannot read the transaction: {why}")))
}
