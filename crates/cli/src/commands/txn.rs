//! The `txn` command: reads a transaction in etcdctl's text format and sends it.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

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
    let is_prompting = args.interactive || io::stdin().is_terminal();
    let mut lines: Box<dyn Iterator<Item = io::Result<String>>> = if is_prompting {
        Box::new(io::stdin().lock().lines())
    } else {
        Box::new(io::Cursor::new(text_of_stdin()?).lines())
    };
    let transaction = txn_text::read(|list| {
        let mut read = Vec::new();
        if is_prompting {
            writeln!(stdout, "{}:", list.prompt())?;
            stdout.flush()?;
        }
        loop {
            let Some(line) = lines.next() else { return list.end(read) };
            let line =
                line.map_err(|error| Failure::input(format!("cannot read stdin: {error}")))?;
            // As in etcdctl, a whitespace-only line counts as empty.
            match line.trim() {
                "" => return Ok(read),
                line => read.push(line.to_owned()),
            }
        }
    })?;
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
