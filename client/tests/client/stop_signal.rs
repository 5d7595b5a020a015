//! `stop_signal`, with real signals to the test's own process.

use busbar_client::stop_signal;
use futures::FutureExt as _;
use rustix::process::{Signal, getpid, kill_process};

use crate::in_real_time;

#[tokio::test]
async fn either_signal_completes_every_future_even_before_its_first_poll() -> anyhow::Result<()> {
    for signal in [Signal::TERM, Signal::INT] {
        let mut polled = stop_signal()?.boxed();
        let unpolled = stop_signal()?;
        assert_eq!((&mut polled).now_or_never(), None);

        kill_process(getpid(), signal)?;
        in_real_time("the signal", polled).await;
        in_real_time("the signal before the first poll", unpolled).await;
    }
    Ok(())
}
