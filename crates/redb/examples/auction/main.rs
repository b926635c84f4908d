//! An auction on three replicated redb databases, with remote clients, a feed and two releases.
//!
//! Run `auction serve 1 1`, `auction serve 2 1`, `auction serve 3 1` and `auction feed`, each in
//! its own terminal. The feed prints each bid, such as `auction bid ada 100`. It continues without
//! a gap when you kill a node, because each query names the last bid that it has seen.
//!
//! Release 2 counts the bids of each bidder in a new table. Upgrade one node at a time: wait until
//! `auction overview` reports that it is safe to stop, stop it, and run `auction serve NODE 2`.
//! After the third upgrade, all nodes run the migration, and `auction counts` answers.
//!
//! `AUCTION_PORT` moves the nine ports after 7300.

#![expect(clippy::print_stdout, reason = "an example prints its results")]

mod app;

use std::{env, error::Error, path::PathBuf};

use kontiki::{
    Raft,
    db::Persistent,
    remote::{Admin, Client, ClientError},
};
use kontiki_http::{Access, Http};
use kontiki_redb::Redb;

use crate::app::{Auction, Bid, Query, TABLES};

type Outcome = Result<(), Box<dyn Error>>;

const USAGE: &str = "usage: auction serve NODE RELEASE | bid NAME CENTS | feed | counts | overview";

/// The offsets of the three kinds of ports.
const PEER: u16 = 0;
const CLIENT: u16 = 3;
const ADMIN: u16 = 6;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let args: Vec<String> = env::args().skip(1).collect();
    let client = kontiki_http::connect(urls(CLIENT)).build::<Auction<2>>()?;
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", node @ ("1" | "2" | "3"), "1"] => serve(Auction::<1>, node.parse()?).await?,
        ["serve", node @ ("1" | "2" | "3"), "2"] => serve(Auction::<2>, node.parse()?).await?,
        ["bid", bidder, cents] => {
            let bid = Bid { bidder: bidder.to_owned(), cents: cents.parse()? };
            println!("{:?}", client.execute(bid).await?);
        }
        ["feed"] => follow(&client).await?,
        ["counts"] => println!("{:?}", client.query(Query::Counts).await?),
        ["overview"] => {
            let admin = kontiki_http::connect(urls(ADMIN)).build::<Admin>()?;
            for member in admin.overview().await?.members {
                let verdict = if member.is_safe_to_stop { "safe" } else { "not safe" };
                println!("{} is {verdict} to stop {:?}", member.address, member.problems);
            }
        }
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

async fn serve<const RELEASE: u32>(auction: Auction<RELEASE>, node: usize) -> Outcome {
    let dir = PathBuf::from(format!("auction-data/{node}"));
    let own = |kind| addresses(kind)[node - 1].clone();
    let machine = Persistent::new(auction, Redb::open(dir.join("auction.redb"), TABLES)?)?;
    let builder = Raft::joiner(machine).data_dir(dir.join("raft"));
    let raft = builder.listen(own(PEER)).seeds(addresses(PEER)).start().await?;

    // These ports are local. On a network, use `Access::bearer` and TLS.
    let clients = kontiki_http::router(raft.clone(), Access::anyone());
    let operators = kontiki_http::admin_router(raft.clone(), Access::anyone());
    tokio::select! {
        result = kontiki_http::serve(own(CLIENT), clients) => Ok(result?),
        result = kontiki_http::serve(own(ADMIN), operators) => Ok(result?),
        fault = raft.stopped() => Err(kontiki::with_causes(&fault).into()),
    }
}

/// Prints every bid once, whichever servers fail. It ends with an error after a restore.
async fn follow(client: &Client<Auction<2>, Http>) -> Outcome {
    let mut feed = client.feed(None);
    let mut cursor = 0;
    loop {
        let bids = match feed.next(Query::BidsAfter(cursor)).await {
            Err(ClientError::Unavailable(_)) => continue, // the client has already retried for a while
            bids => bids?,
        };
        for (number, text) in bids {
            println!("{number}: {text}");
            cursor = number;
        }
    }
}

fn urls(kind: u16) -> [String; 3] {
    addresses(kind).map(|address| format!("http://{address}"))
}

fn addresses(kind: u16) -> [String; 3] {
    let base = env::var("AUCTION_PORT").ok().and_then(|it| it.parse().ok()).unwrap_or(7300);
    [1, 2, 3].map(|node| format!("127.0.0.1:{}", base + kind + node))
}
