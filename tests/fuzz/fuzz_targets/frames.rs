//! Fuzzes the peer frame codec. Any input gives frames or an error, and decoded frames round-trip.
#![no_main]

use std::io;

use busbar_peer::{Frame, frame::Body};
use busbar_raft::network::frames;
use libfuzzer_sys::fuzz_target;

fn read(bytes: &[u8]) -> (Vec<Frame>, io::Result<()>) {
    futures::executor::block_on(async {
        let mut incoming = frames::Incoming::untrusted(bytes);
        incoming.trust();
        let mut frames = Vec::new();
        loop {
            match incoming.next().await {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => return (frames, Ok(())),
                Err(error) => return (frames, Err(error)),
            }
        }
    })
}

fuzz_target!(|bytes: &[u8]| {
    let (frames, _) = read(bytes);
    let mut written = Vec::new();
    for frame in &frames {
        let mut frame = frame.clone();
        // The writer recomputes the payload lengths that go on the wire.
        if let Some(Body::Append(append)) = &mut frame.body {
            append.entries.iter_mut().for_each(|entry| entry.payload_bytes = 0);
        }
        futures::executor::block_on(frames::write_frame(&mut written, frame)).expect("writing to memory succeeds");
    }
    let (again, end) = read(&written);
    assert!(end.is_ok());
    assert!(again == frames);
});
