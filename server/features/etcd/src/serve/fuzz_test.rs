//! The fuzz targets of etcd's settings.

use calamus_fuzz::Fuzz;

use super::table::Kind;
use super::{file, given, values};
use crate::urls::Url;

#[test]
fn fuzz_etcd_config_file() {
    const YAML: &str = "
base: &base {Name: a, proxy: false}
<<: [*base]
heartbeat-interval: 100
grpc-keepalive-timeout: 20000000000
cipher-suites: [a, b]
client-transport-security:
  client-cert-auth: true
  cert-file: 'a.crt'
";
    let samples = [YAML, r#"{"data-dir": "/a", "quota-backend-bytes": 1e+06}"#];
    let fuzz = Fuzz::new(samples).words(["*base", "&a ", "*a", "<<: ", "\n---\n", "!!", "~"]);
    fuzz.mutations(300)
        .max_bytes(8192)
        .run_on_text(|text| file::parse(text).ok().map(drop));
}

/// Each part is a word of the command line, and also a value of each kind.
#[test]
fn fuzz_etcd_flags() {
    let sample = calamus_fuzz::join([
        "--name",
        "a",
        "-heartbeat-interval=0x6_4",
        "--grpc-keepalive-timeout",
        "1h0.5ms",
        "--client-cert-auth=T",
        "--listen-client-urls",
        "https://localhost:1,unix:a",
        "--quota-backend-bytes",
        "1e+06",
    ]);
    Fuzz::new([sample]).max_bytes(8192).run_on_text(|input| {
        let words = calamus_fuzz::split_text(input);
        for word in &words {
            for kind in [Kind::Switch, Kind::Number] {
                if let Ok(plain) = values::normalise(kind, word) {
                    assert_eq!(values::normalise(kind, &plain), Ok(plain));
                }
            }
            if let Some(time) = values::duration(word) {
                assert!(time.is_zero() || !word.starts_with('-'));
            }
            for url in Url::list(word).unwrap_or_default() {
                assert_eq!(Url::parse(&url.bound().to_string()), Ok(url.bound()));
            }
        }
        let arguments: Vec<_> = words.into_iter().map(str::to_owned).collect();
        given::command_line(&arguments).ok().map(drop)
    });
}
