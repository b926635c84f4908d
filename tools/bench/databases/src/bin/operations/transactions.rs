//! Large transactions, beside the batch that writes the same rows.

use std::path::Path;

use kontiki_sqlite::{
    Db,
    sql::{Batch, Error},
};

use crate::{Outcome, Timings, against, load};

const READ: &str = "SELECT tag FROM events WHERE id = ?";
const UPDATE: &str = "UPDATE events SET tag = ? WHERE id = ?";

pub(crate) async fn measure(dir: &Path, rows: u32, timings: &mut Timings) -> Outcome {
    let nodes = against::start(dir).await?;
    let db = &nodes[0];
    timings.measure("Batch of inserts", batch(db, rows)).await?;
    timings.measure("Transaction of inserts", insert(db, rows)).await?;
    timings.measure("Transaction that reads and updates each row", update(db, rows)).await?;
    timings.measure("The same on a follower", update(&nodes[1], rows)).await?;
    timings.measure("Transaction that lists the rows", list(db, rows)).await?;
    for db in nodes {
        db.shutdown().await?;
    }
    Ok(())
}

async fn batch(db: &Db, rows: u32) -> Outcome {
    let body = "x".repeat(load::BODY_BYTES);
    let mut batch = Batch::new();
    for tag in 0..rows {
        batch.push(load::INSERT, (tag, &body));
    }
    Ok(db.batch(batch).await.map(drop)?)
}

async fn insert(db: &Db, rows: u32) -> Outcome {
    let body = "x".repeat(load::BODY_BYTES);
    let inserts = db.transaction(move |tx| {
        (0..rows).try_for_each(|tag| tx.execute(load::INSERT, (tag, &body)).map(drop))
    });
    Ok(inserts.await?)
}

async fn update(db: &Db, rows: u32) -> Outcome {
    let updates = db.transaction(move |tx| {
        for id in 1..=rows {
            tx.execute(UPDATE, (tx.query_one::<i64>(READ, [id])? + 1, id))?;
        }
        Ok::<_, Error>(())
    });
    Ok(updates.await?)
}

async fn list(db: &Db, rows: u32) -> Outcome {
    let listing = db.transaction(move |tx| {
        let sql = "SELECT tag, body FROM events WHERE id <= ? ORDER BY id";
        let listed = tx.query::<(i64, String)>(sql, [rows])?;
        tx.execute(UPDATE, (listed.iter().map(|(tag, _)| tag).sum::<i64>(), 1))
    });
    Ok(listing.await.map(drop)?)
}
