//! A worker of a queue. Start as many as you like: they share the records of `jobs`, even if it has one partition.
//!
//! ```text
//! busbar topic create jobs
//! cargo run -p busbar-client --example queue
//! busbar pub jobs cat.jpg
//! ```

use std::{error::Error, time::Duration};

use busbar_client::{Client, HandlerError, Job, stop_signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let servers = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    let client = Client::connect(servers).await?;
    // No worker gets a record before the previous one with its key is done.
    client.queue("resize").configure(vec![("busbar.key.order".to_owned(), Some("true".to_owned()))]).await?;

    let worker = client.group("resize").topics(["jobs"]).queue().worker().concurrency(4).build().await?;
    Ok(worker.run(resize, stop_signal()?).await?)
}

async fn resize(job: Job) -> Result<(), HandlerError> {
    if job.value().is_empty() {
        // It goes to jobs.dlq, with the reason.
        return Err(HandlerError::reject("no file name"));
    }
    println!("resizing {:?}, attempt {}", job.value(), job.attempt());
    tokio::time::sleep(Duration::from_millis(50)).await;
    Ok(())
}
