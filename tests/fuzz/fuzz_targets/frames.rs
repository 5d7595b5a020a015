//! Frames between nodes: any bytes on a connection end in frames or an error, and what was read can be written and is read
//! again as it was.
#![no_main]

use std::io;

use busbar_broker::raft::network::frames;
use busbar_proto::peer::{Frame, frame::Body};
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
        // What says how long a payload is goes over the wire, and is made anew for that.
        if let Some(Body::Append(append)) = &mut frame.body {
            append.entries.iter_mut().for_each(|entry| entry.payload_bytes = 0);
        }
        futures::executor::block_on(frames::write_frame(&mut written, frame)).expect("memory takes all");
    }
    let (again, end) = read(&written);
    assert!(end.is_ok() && again == frames);
});
