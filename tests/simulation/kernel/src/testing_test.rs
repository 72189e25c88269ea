//! A simulated test has its own time and ports, and can fail.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use tokio::net::{TcpSocket, TcpStream};

use crate::simulated;

#[simulated]
fn only_waiting_takes_time() {
    let began = Instant::now();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    std::fs::write(&path, "real").unwrap();
    assert!(path.exists());
    assert_eq!(began.elapsed(), Duration::ZERO);

    std::thread::sleep(Duration::from_secs(500));
    assert_eq!(began.elapsed().as_millis(), 500_000);
}

#[simulated]
async fn a_bound_port_refuses_connections_until_it_listens() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    let refused = TcpStream::connect(address).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);

    let _listener = socket.listen(1).unwrap();
    TcpStream::connect(address).await.unwrap();
}

#[simulated]
#[should_panic(expected = "on purpose")]
async fn a_panic_fails_the_test() {
    panic!("on purpose");
}

#[simulated]
#[should_panic(expected = "the test does not end")]
async fn a_hang_fails_the_test() {
    std::future::pending::<()>().await;
}

#[test]
#[should_panic(expected = "running 0 tests")]
fn a_test_that_has_not_run_fails() {
    crate::testing::run("calamus_kernel::no_such_test", || ());
}
