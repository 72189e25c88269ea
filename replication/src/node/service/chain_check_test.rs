//! A follower takes only frames that continue its own history.

use calamus_disk::ids::LogId;
use calamus_engine::journal::{Frame, FrameKind, Payload};
use tonic::Code;

use super::chain_check::ChainCheck;
use crate::tests::engines;
use crate::types;

fn blank(term: u64, index: u64, chain: u64) -> Frame {
    let payload = Payload::new(bytes::Bytes::new());
    Frame::encode(
        FrameKind::Blank,
        LogId::new(term, index),
        None,
        chain,
        payload,
    )
}

#[test]
fn a_frame_must_continue_the_journal_the_stream_or_what_the_sender_says() {
    let root = tempfile::tempdir().unwrap();
    let engine = engines::engine(root.path(), "n1");
    let log = engines::blank_frames(&[2, 2, 2]);
    engines::append(&engine, log[..1].to_vec());

    // The journal has entry 0, the stream has brought entry 1, and entry 2 is unknown.
    for (place, previous) in log.iter().enumerate() {
        let chain = previous.chain();
        let next = place as u64 + 1;
        let refusal = |said, frame: Frame| {
            let mut check = ChainCheck::new(engine.clone());
            let streamed = log[..2].iter().map(types::frame_to_wire).collect();
            check.take(None, None, streamed).unwrap();
            let frames = vec![types::frame_to_wire(&frame)];
            let taken = check.take(Some(previous.log_id()), said, frames);
            taken.err().map(|status| status.code())
        };
        let said = (place == 2).then_some(chain);
        assert_eq!(refusal(said, blank(2, next, chain)), None);
        assert_eq!(refusal(said, blank(3, next, chain)), None);
        for wrong in [
            blank(1, next, chain),
            blank(3, next - 1, chain),
            blank(2, next + 1, chain),
            blank(2, next, !chain),
        ] {
            assert_eq!(refusal(said, wrong), Some(Code::DataLoss), "after {place}");
        }
        let of_other_history = refusal(Some(!chain), blank(2, next, !chain));
        let expected = [Some(Code::FailedPrecondition), Some(Code::DataLoss), None];
        assert_eq!(of_other_history, expected[place]);
    }
}
