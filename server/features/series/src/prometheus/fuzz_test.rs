//! The fuzz target of remote write. That of remote read is in `read.rs`.

use calamus_fuzz::Fuzz;
use calamus_proto::v1::SeriesLabel;
use prost::Message;

use super::received::Received;
use super::wire;

/// The input is a decompressed request. The reference is prost's decoder.
#[test]
fn fuzz_remote_write() {
    const METADATA: &[u8] = b"\x1a\x02\x08\x01";
    let series = [("__name__", "up"), ("host", "")].map(|(name, value)| {
        let mut label = SeriesLabel::default();
        label.name = name.to_owned();
        label.value = value.to_owned();
        let sample = |time_ms| wire::Sample {
            value_bits: 1.5_f64.to_bits(),
            time_ms,
        };
        wire::Series {
            labels: vec![label],
            samples: vec![sample(1_800_000_000_000), sample(-1)],
        }
    });
    // A result has the same field as a write request.
    let request = wire::QueryResult {
        series: series.into(),
    };
    let fuzz = Fuzz::new([[&request.encode_to_vec(), METADATA].concat()]);
    fuzz.words([b"\x1a\x00", b"\x22\x00"]).run(|request| {
        let received = Received::decode("metrics", request, &|_| Ok(None));
        let Ok(reference) = wire::QueryResult::decode(request) else {
            return None;
        };
        let samples = reference.series.iter().map(|series| series.samples.len());
        let received = received.expect("prost takes it");
        let tally = received.tally;
        assert_eq!(tally.stored + tally.refused, samples.sum::<usize>() as u64);
        assert_eq!(received.appends.is_empty(), tally.stored == 0);
        assert_eq!(received.refusal.is_none(), tally.refused == 0);
        Some(())
    });
}
