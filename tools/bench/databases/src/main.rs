//! Measures and tests the database adapters. `tools/bench/README.md` describes the method.

mod app;
mod cluster;
mod interference;
mod kills;
mod load;
mod net;
mod snapshot;
mod writes;

use std::{env, error::Error, path::Path};

use kontiki_redb::Redb;
use kontiki_sqlite::Sqlite;

type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

const USAGE: &str = "usage: kontiki-db-bench writes DIR [HIQLITE_BENCH] | replicated DIR CALLERS \
    | snapshot sqlite|redb DIR | kills sqlite|redb DIR COUNT | subscribers|long-queries|comparison DIR";

#[tokio::main]
async fn main() -> Outcome {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["writes", dir] => writes::run(Path::new(dir), None).await,
        ["writes", dir, hiqlite] => writes::run(Path::new(dir), Some(hiqlite)).await,
        ["replicated", dir, callers] => {
            println!("{:.0}", writes::replicated(Path::new(dir), callers.parse()?).await?);
            Ok(())
        }
        ["snapshot", "sqlite", dir] => snapshot::run::<Sqlite>(Path::new(dir)).await,
        ["snapshot", "redb", dir] => snapshot::run::<Redb>(Path::new(dir)).await,
        ["kills", "sqlite", dir, count] => {
            kills::run::<Sqlite>(Path::new(dir), count.parse()?).await
        }
        ["kills", "redb", dir, count] => kills::run::<Redb>(Path::new(dir), count.parse()?).await,
        ["subscribers", dir] => interference::subscribers(Path::new(dir)).await,
        ["long-queries", dir] => interference::long_queries(Path::new(dir)).await,
        ["comparison", dir] => interference::comparison(Path::new(dir)).await,
        // The processes that `kills` starts.
        ["serve", "sqlite", dir, id] => kills::serve::<Sqlite>(Path::new(dir), id.parse()?).await,
        ["serve", "redb", dir, id] => kills::serve::<Redb>(Path::new(dir), id.parse()?).await,
        _ => Err(USAGE.into()),
    }
}
