//! Times the library's large operations once, at sizes that grow tenfold. The nodes share one process,
//! and use TCP and real files.

#[path = "../../against.rs"]
#[expect(dead_code, reason = "only its cluster is used")]
mod against;
mod databases;
mod hosts;
#[path = "../../load.rs"]
#[expect(dead_code, reason = "only its table is used")]
mod load;
mod transactions;

use std::{env, path::Path, time::Instant};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str =
    "usage: operations DIR KONTIKI (transactions|database|groups|group)=SIZE,SIZE...";

/// The milliseconds of each operation, at each size.
#[derive(Default)]
struct Timings(Vec<(&'static str, Vec<String>)>);

impl Timings {
    async fn measure<T>(
        &mut self,
        name: &'static str,
        operation: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        let started = Instant::now();
        let result = operation.await.map_err(|error| format!("{name}: {error}"))?;
        let millis = format!("{:.0}", started.elapsed().as_secs_f64() * 1e3);
        eprintln!("{name}: {millis} ms");
        match self.0.iter_mut().find(|(other, _)| *other == name) {
            Some((_, row)) => row.push(millis),
            None => self.0.push((name, vec![millis])),
        }
        Ok(result)
    }
}

#[tokio::main]
async fn main() -> Outcome {
    let args: Vec<String> = env::args().skip(1).collect();
    let [dir, kontiki, subjects @ ..] = &args[..] else { return Err(USAGE.into()) };
    println!("| Sizes | Operation | Time at each size, ms |");
    println!("| --- | --- | ---: |");
    for subject in subjects {
        let (subject, sizes) = subject.split_once('=').ok_or(USAGE)?;
        let mut timings = Timings::default();
        let mut unit = "";
        for size in sizes.split(',') {
            let size = size.parse().map_err(|_| format!("`{size}` is not a size; {USAGE}"))?;
            let dir = tempfile::tempdir_in(dir)?;
            unit = measure(subject, size, dir.path(), kontiki, &mut timings).await?;
        }
        let mut label = format!("{} {unit}", sizes.replace(',', " / "));
        for (name, row) in timings.0 {
            println!("| {} | {name} | {} |", std::mem::take(&mut label), row.join(" / "));
        }
    }
    Ok(())
}

/// Returns the unit of `size`.
async fn measure(
    subject: &str,
    size: u32,
    dir: &Path,
    kontiki: &str,
    timings: &mut Timings,
) -> Outcome<&'static str> {
    match subject {
        "transactions" => transactions::measure(dir, size, timings).await.map(|()| "rows"),
        "database" => databases::measure(dir, size, kontiki, timings).await.map(|()| "MB"),
        "groups" => hosts::measure_many(dir, size, timings).await.map(|()| "groups"),
        "group" => hosts::measure_large(dir, size, timings).await.map(|()| "MB in a group"),
        _ => Err(USAGE.into()),
    }
}
