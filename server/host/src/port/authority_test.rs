//! Passes hand-made connections through the filter, and lets `h2` read the result.

use std::time::Duration;

use calamus_fuzz::Fuzz;
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::super::hpack::put_integer;
use super::*;

const SETTINGS: u8 = 0x4;
/// `:method: POST`, `:scheme: http` and `:path: /`, from the static table.
const START: &[u8] = &[0x83, 0x86, 0x84];
const UNUSABLE: [&[u8]; 7] = [
    b"",
    b"http://a:1",
    b"#initially=[a:1;b:2]",
    b"a:1,b:2",
    b"a%2Cb",
    b"/run/node.sock",
    b"\xff \0",
];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    Head {
        payload_bytes: payload.len(),
        kind,
        flags,
        stream,
    }
    .frame_with(payload)
}

fn string(text: &[u8], is_coded: bool) -> Vec<u8> {
    let mut content = Vec::new();
    if is_coded {
        httlib_huffman::encode(text, &mut content).unwrap();
    } else {
        content.extend_from_slice(text);
    }
    let mut encoded = Vec::new();
    put_integer(&mut encoded, u8::from(is_coded) << 7, content.len());
    [encoded, content].concat()
}

/// A field with a new name, which the table stores.
fn stored(name: &str, value: &[u8], is_coded: bool) -> Vec<u8> {
    [
        vec![0x40],
        string(name.as_bytes(), is_coded),
        string(value, is_coded),
    ]
    .concat()
}

/// A connection with one request for each of these lists of further fields.
fn connection(requests: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    for (stream, fields) in (1..).step_by(2).zip(requests) {
        bytes.extend(frame(
            HEADERS,
            END_HEADERS | END_STREAM,
            stream,
            &[START, fields].concat(),
        ));
    }
    bytes
}

fn filtered(bytes: &[u8], read_bytes: usize) -> io::Result<Vec<u8>> {
    let mut mender = Mender::default();
    let mut output = Vec::new();
    let mut space = [0; 50];
    for received in bytes.chunks(read_bytes) {
        let in_place = mender.mend(received)?;
        output.extend_from_slice(&received[..in_place]);
        let mut buffer = ReadBuf::new(&mut space);
        while mender.take_ready(&mut buffer) {
            output.extend_from_slice(buffer.filled());
            buffer.clear();
        }
    }
    Ok(output)
}

/// The authority and the header `mark` of the first `count` requests that `h2` accepts, however the
/// bytes arrive.
async fn accepted(bytes: &[u8], count: usize) -> Vec<String> {
    let output = filtered(bytes, bytes.len()).unwrap();
    for read_bytes in [1, 7, 40] {
        assert_eq!(
            filtered(bytes, read_bytes).unwrap(),
            output,
            "in reads of {read_bytes} bytes"
        );
    }
    let (mut client, server) = tokio::io::duplex(1 << 20);
    client.write_all(&output).await.unwrap();
    let mut server = h2::server::handshake(server).await.unwrap();
    let mut seen = Vec::new();
    while seen.len() < count {
        let next = tokio::time::timeout(Duration::from_secs(30), server.accept()).await;
        let (request, _) = next.expect("the request is not reset").unwrap().unwrap();
        let authority = request
            .uri()
            .authority()
            .map_or("-", |authority| authority.as_str());
        let mark = request
            .headers()
            .get("mark")
            .map_or("-", |mark| mark.to_str().unwrap());
        seen.push(format!("{authority} {mark}"));
    }
    seen
}

#[tokio::test]
async fn an_unusable_authority_is_left_out_in_every_encoding() {
    for value in UNUSABLE {
        for is_coded in [false, true] {
            // Stored, not stored and never stored, each with the name from the static table and
            // spelled out.
            let names = [0x40, 0x00, 0x10].into_iter().flat_map(|kind| {
                [
                    vec![kind | 1],
                    [vec![kind], string(b":authority", is_coded)].concat(),
                ]
            });
            for name in names {
                let fields = [
                    name,
                    string(value, is_coded),
                    stored("mark", b"m", is_coded),
                ]
                .concat();
                assert_eq!(
                    accepted(&connection(&[fields]), 1).await,
                    ["- m"],
                    "{}",
                    value.escape_ascii()
                );
            }
        }
    }
    assert_eq!(accepted(&connection(&[vec![0x81]]), 1).await, ["- -"]);
}

#[tokio::test]
async fn later_requests_still_find_the_fields_in_the_table() {
    let from_table = |place: u8| INDEXED_FIRST + place;
    const INDEXED_FIRST: u8 = 0x80 + 62;
    let requests = [
        [
            stored(":authority", b"good:1", true),
            stored("mark", b"first", true),
        ]
        .concat(),
        // Its name is that of the second entry.
        [vec![0x7F, 0], string(b"a:1,b:2", true), vec![from_table(1)]].concat(),
        vec![from_table(2), from_table(1)],
        [vec![from_table(0)], stored("mark", b"second", false)].concat(),
        // It is larger than the table, and so empties it.
        [
            stored(":authority", &[b'/'; 5000], true),
            stored("mark", b"third", true),
        ]
        .concat(),
        vec![from_table(0)],
    ];
    let expected = [
        "good:1 first",
        "- first",
        "good:1 first",
        "- second",
        "- third",
        "- third",
    ];
    assert_eq!(accepted(&connection(&requests), 6).await, expected);
    let evicted = [&requests[..], &[vec![from_table(1)]]].concat();
    assert!(filtered(&connection(&evicted), 100).is_err());
}

#[tokio::test]
async fn a_block_may_have_padding_a_priority_and_continuations() {
    let block = [
        START,
        &stored(":authority", b"http://a:1", true),
        &stored("mark", b"m", true),
    ]
    .concat();
    let (first, second) = block.split_at(8);
    let payload = [&[3][..], &[0; PRIORITY_BYTES], first, &[0; 3]].concat();
    let frames = [
        frame(HEADERS, PADDED | PRIORITY | END_STREAM, 1, &payload),
        frame(CONTINUATION, END_HEADERS, 1, second),
    ];
    assert_eq!(
        accepted(&[connection(&[]), frames.concat()].concat(), 1).await,
        ["- m"]
    );
}

#[test]
fn other_connections_pass_unchanged() {
    let mut usual = connection(&[stored(":authority", b"[::1]:2379", true), vec![0x80 + 62]]);
    // Data that looks like a frame.
    usual.extend(frame(0, 0, 1, &frame(HEADERS, END_HEADERS, 1, &[0x81])));
    for bytes in [
        &usual[..],
        b"POST /v3/kv/put HTTP/1.1\r\nhost: a:1,b:2\r\n\r\n",
    ] {
        for read_bytes in [1, 10, 1000] {
            assert_eq!(filtered(bytes, read_bytes).unwrap(), bytes);
        }
    }
}

#[test]
fn every_pair_of_bytes_is_decoded_from_the_huffman_code() {
    for pair in (0..=u16::MAX).map(u16::to_be_bytes) {
        let block = [vec![0x41], string(&pair, true)].concat();
        let is_left_out = Blocks::default().read(&block).unwrap().is_some();
        assert_eq!(
            is_left_out,
            hyper::http::uri::Authority::try_from(&pair[..]).is_err(),
            "{pair:?}"
        );
    }
}

#[test]
fn memory_is_bounded() {
    let announced = Head {
        payload_bytes: MAX_BLOCK_BYTES,
        kind: HEADERS,
        flags: 0,
        stream: 1,
    }
    .frame_with(&[]);
    assert!(filtered(&[connection(&[]), announced].concat(), 100).is_err());
    let endless = [
        frame(HEADERS, 0, 1, START),
        frame(CONTINUATION, 0, 1, &[]).repeat(MAX_BLOCK_FRAMES),
    ];
    assert!(filtered(&[connection(&[]), endless.concat()].concat(), 100).is_err());
    let inflating = [
        vec![0x81],
        stored("mark", &[b'x'; 4000], false),
        vec![0x80 + 62; 100],
    ]
    .concat();
    assert!(filtered(&connection(&[inflating]), 100).is_err());
}

#[test]
fn no_bytes_make_it_panic() {
    let whole = connection(&[stored(":authority", b"http://a:1", true), vec![0x80 + 62]]);
    for place in 0..whole.len() {
        for byte in 0..=u8::MAX {
            let mut bytes = whole.clone();
            bytes[place] = byte;
            let _ = filtered(&bytes, 1 + place / 2);
        }
    }
}

/// Header blocks that fill the table, refer to it, and shrink it.
fn sample_blocks() -> [Vec<u8>; 4] {
    const SHRINK_TO_64: &[u8] = &[0x3f, 0x21];
    const NEWEST_TWO: &[u8] = &[0xbe, 0xbf];
    const AUTHORITY_NOT_STORED: &[u8] = b"\x01\x03a:1";
    let marks = [stored("mark", b"a", true), stored("other", b"b", false)].concat();
    [
        [START, AUTHORITY_NOT_STORED, &marks].concat(),
        [START, &stored(":authority", b"a:1,b:2", true)].concat(),
        [START, NEWEST_TWO].concat(),
        [SHRINK_TO_64, START, &stored("mark", b"c", true), &[0xbe]].concat(),
    ]
}

/// The requests that `h2` accepts; `None` if it ends the connection.
fn requests_in(bytes: &[u8]) -> Option<Vec<String>> {
    // At the end of its input, `h2` would drop the requests.
    let (_client, silent) = tokio::io::duplex(1);
    let socket = tokio::io::join(AsyncReadExt::chain(bytes, silent), tokio::io::sink());
    let mut server = h2::server::handshake(socket).now_or_never()?.ok()?;
    let mut requests = Vec::new();
    let mut responders = Vec::new();
    while let Some(next) = server.accept().now_or_never() {
        let (request, responder) = next?.ok()?;
        requests.push(format!(
            "{:?} {:?}",
            responder.stream_id(),
            request.map(drop)
        ));
        responders.push(responder);
    }
    Some(requests)
}

/// Each part is a header block. The reference is the decoder of `h2`.
#[test]
fn fuzz_hpack() {
    const EMPTY_AUTHORITY: u8 = 0x81;
    /// No shorter input can exceed [`MAX_BLOCK_BYTES`] by references to the table.
    const SHORT_BYTES: usize = 300;
    let fuzz = Fuzz::new([calamus_fuzz::join(sample_blocks())]).words([START]);
    fuzz.mutations(300).max_bytes(4096).run(|input| {
        // From this request on, the filter writes each block again.
        let mut bytes = connection(&[vec![EMPTY_AUTHORITY]]);
        for (stream, block) in (3..).step_by(2).zip(calamus_fuzz::split(input)) {
            bytes.extend(frame(HEADERS, END_HEADERS | END_STREAM, stream, block));
        }
        let output = filtered(&bytes, bytes.len());
        let expected = requests_in(&bytes)?;
        assert!(output.is_ok() || input.len() > SHORT_BYTES, "h2 takes it");
        if input.len() <= SHORT_BYTES {
            let found = requests_in(&output.ok()?).expect("h2 takes the original");
            for request in expected {
                assert!(found.contains(&request), "{request} is not in {found:?}");
            }
        }
        Some(())
    });
}

/// The input is a whole connection. The result does not depend on how its bytes arrive.
#[test]
fn fuzz_http2_frames() {
    let [first, second, third, _] = sample_blocks();
    let padded = [&[2], &[0; PRIORITY_BYTES][..], &second[..4], &[0; 2]].concat();
    let sample = [
        connection(&[]),
        frame(HEADERS, END_HEADERS, 1, &first),
        frame(0, END_STREAM, 1, b"data"),
        frame(HEADERS, PADDED | PRIORITY, 3, &padded),
        frame(CONTINUATION, END_HEADERS, 3, &second[4..]),
        frame(HEADERS, END_HEADERS, 5, &third),
    ];
    let fuzz = Fuzz::new([&sample.concat()[..], b"GET / HTTP/1.1\r\n\r\n"]);
    fuzz.max_bytes(8192).run(|bytes| {
        let at_once = filtered(bytes, bytes.len().max(1)).ok();
        for read_bytes in [1, 13] {
            assert_eq!(filtered(bytes, read_bytes).ok(), at_once);
        }
        at_once.map(drop)
    });
}
