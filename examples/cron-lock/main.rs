//! Runs a cron job on only one of several machines. Each machine has the same crontab entry:
//!
//! ```text
//! 0 3 * * *  cron-lock 10.0.0.1:2379 backup "$(date +\%F)" ./backup
//! ```
//!
//! One machine acquires the lock and runs the job. The others wait, see that the day's job has
//! completed, and exit. If the lock holder crashes or its command fails, the next machine runs it.
#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::{env, error::Error, process::Command, time::Duration};

use etcd_client::{Client, Compare, CompareOp, LockOptions, Txn, TxnOp};
use tokio::{task::spawn_blocking, time::sleep};

/// The lease TTL in seconds. A crashed machine's lock is released after this time.
const TTL: i64 = 10;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [endpoints, job, day, program, rest @ ..] = args.as_slice() else {
        return Err("usage: cron-lock ENDPOINTS JOB DAY COMMAND".into());
    };
    let mut client = Client::connect(endpoints.split(',').collect::<Vec<_>>(), None).await?;

    let lease = client.lease_grant(TTL, None).await?.id();
    let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
    tokio::spawn(async move {
        while keeper.keep_alive().await.is_ok() && answers.message().await.is_ok() {
            sleep(Duration::from_secs(3)).await;
        }
    });
    let options = LockOptions::new().with_lease(lease);
    let lock = client.lock(format!("cron/{job}/lock"), Some(options)).await?;

    let last = format!("cron/{job}/last");
    let found = client.get(last.as_str(), None).await?;
    let is_done = found.kvs().first().is_some_and(|last| last.value() >= day.as_bytes());
    if is_done {
        println!("{job} of {day}: already done");
    } else {
        let mut command = Command::new(program);
        command.args(rest);
        let status = spawn_blocking(move || command.status()).await??;
        // Record completion only while holding the lock. Otherwise the new holder records it.
        let has_lock = Compare::create_revision(lock.key(), CompareOp::Greater, 0);
        let done = TxnOp::put(last, day.as_str(), None);
        let is_done = status.success()
            && client.txn(Txn::new().when([has_lock]).and_then([done])).await?.succeeded();
        println!("{job} of {day}: {}", if is_done { "done" } else { "failed" });
    }
    client.lease_revoke(lease).await?; // also releases the lock
    Ok(())
}
