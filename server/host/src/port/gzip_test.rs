//! Tests of compressed messages.

use std::sync::Arc;

use calamus_fuzz::Fuzz;
use calamus_memory::Budget;
use flate2::Compression;
use flate2::write::GzEncoder;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use super::*;
use crate::port::connections::Connection;

fn framed(flag: u8, content: &[u8]) -> Vec<u8> {
    [&[flag][..], &(content.len() as u32).to_be_bytes(), content].concat()
}

fn compressed(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(content).unwrap();
    framed(COMPRESSED, &encoder.finish().unwrap())
}

fn claiming(mut message: Vec<u8>, length: usize) -> Vec<u8> {
    *message.last_chunk_mut().unwrap() = (length as u32).to_le_bytes();
    message
}

fn noise(bytes: usize) -> Vec<u8> {
    let random = rand::rngs::StdRng::seed_from_u64(1);
    random.random_iter().take(bytes).collect()
}

/// Sends `wire` in frames of `frame_bytes`. Returns what a service gets, and how that ends.
async fn pass(wire: &[u8], frame_bytes: usize) -> (Vec<u8>, Code) {
    let frames: Vec<Result<_, Status>> = wire
        .chunks(frame_bytes)
        .map(|data| Ok(Frame::data(Bytes::copy_from_slice(data))))
        .collect();
    let request = Request::new(Body::new(StreamBody::new(futures::stream::iter(frames))));
    let budget = Budget::new(8 << 20, 8 << 20, 1);
    let account = Account::new(budget.client(), Arc::new(Connection::default()));
    let mut body = decompress(request, account, Box::new(|_| Status::unavailable(""))).into_body();
    let mut passed = Vec::new();
    while let Some(frame) = body.frame().await {
        match frame {
            Ok(frame) => passed.extend_from_slice(frame.data_ref().unwrap()),
            Err(status) => return (passed, status.code()),
        }
    }
    (passed, Code::Ok)
}

#[tokio::test]
async fn compressed_and_plain_messages_mix_however_the_bytes_arrive() {
    let mut wire = Vec::new();
    let mut expected = Vec::new();
    // With some of these lengths, a step ends within gzip's trailer.
    let near_a_step = (STEP_BYTES - 26..STEP_BYTES - 12).map(noise);
    for content in near_a_step.chain([Vec::new(), vec![7; 70_000], noise(9000)]) {
        wire.extend(compressed(&content));
        expected.extend(framed(PLAIN, &content));
        let plain = framed(PLAIN, &content[..content.len() / 100]);
        wire.extend(&plain);
        expected.extend(&plain);
    }
    for frame_bytes in [3, 1000, wire.len()] {
        let (passed, code) = pass(&wire, frame_bytes).await;
        assert_eq!(code, Code::Ok);
        assert!(passed == expected, "frames of {frame_bytes}");
    }
}

#[tokio::test]
async fn a_damaged_message_is_never_passed_on_whole() {
    let whole = compressed(&noise(9000));
    let mut flipped = whole.clone();
    flipped[5000] ^= 1;
    let twice = whole[HEADER_BYTES..].repeat(2);
    for wire in [
        flipped,
        whole[..100].to_vec(),
        framed(COMPRESSED, b"plain text"),
        framed(COMPRESSED, &twice),
        claiming(whole.clone(), 0),
        claiming(whole.clone(), 8999),
        claiming(whole.clone(), 9001),
        claiming(compressed(&vec![0; 1 << 20]), 10),
    ] {
        let (passed, code) = pass(&wire, 1000).await;
        assert_eq!(code, Code::InvalidArgument);
        if let Some((header, content)) = passed.split_at_checked(HEADER_BYTES) {
            assert!(content.len() < (&header[1..]).get_u32() as usize);
        }
    }
}

#[tokio::test]
async fn a_message_beyond_the_limits_is_refused_by_its_length_alone() {
    let header = |length: usize| [&[COMPRESSED][..], &(length as u32).to_be_bytes()].concat();
    let too_long = MAX_MESSAGE_BYTES + 1;
    for (wire, code) in [
        (
            claiming(compressed(b"a"), too_long),
            Code::ResourceExhausted,
        ),
        (header(too_long), Code::ResourceExhausted),
        (header(MAX_MESSAGE_BYTES), Code::Unavailable),
    ] {
        assert_eq!(pass(&wire, 1000).await, (Vec::new(), code));
    }
}

#[test]
fn another_method_is_refused_with_those_that_work() {
    let headers = HeaderMap::from_iter([(ENCODING.clone(), "zstd".parse().unwrap())]);
    let status = is_used(&headers).unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
    assert!(status.metadata().contains_key("grpc-accept-encoding"));
}

/// The same messages without compression, by flate2's reader.
fn plain_messages(mut wire: &[u8]) -> Option<Vec<u8>> {
    let mut plain = Vec::new();
    while !wire.is_empty() {
        let flag = wire.try_get_u8().ok()?;
        let length = wire.try_get_u32().ok()?;
        let content = wire.split_off(..length as usize)?;
        if flag != COMPRESSED {
            plain.extend(framed(flag, content));
            continue;
        }
        let mut expanded = Vec::new();
        io::copy(&mut flate2::read::GzDecoder::new(content), &mut expanded).ok()?;
        plain.extend(framed(PLAIN, &expanded));
    }
    Some(plain)
}

#[test]
fn fuzz_gzip_messages() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let samples = [
        [
            compressed(&[7; 300]),
            framed(PLAIN, b"plain"),
            compressed(b""),
        ]
        .concat(),
        compressed(&noise(STEP_BYTES + 100)),
    ];
    let fuzz = Fuzz::new(samples).memory_bytes(2 * MAX_MESSAGE_BYTES);
    fuzz.mutations(300).max_bytes(8192).run(|wire| {
        let (passed, code) = runtime.block_on(pass(wire, 1 << 20));
        let in_pieces = runtime.block_on(pass(wire, 61));
        assert_eq!(in_pieces.1, code);
        (code == Code::Ok).then(|| {
            assert_eq!(in_pieces.0, passed);
            assert_eq!(plain_messages(wire), Some(passed));
        })
    });
}
