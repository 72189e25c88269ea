//! What a power cut does to a connection.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::testing::block_on;
use crate::{MachineId, Variables, call, simulated};

const SENDER: MachineId = MachineId(0);
const RECEIVER: MachineId = MachineId(1);
/// Twice the window of the stack.
const MESSAGE_BYTES: usize = 128 << 10;
/// Simulated time passes only when no thread can run.
const UNTIL_QUIET: Duration = Duration::from_secs(1);

async fn hold_a_connection(address: SocketAddr) {
    let listener = TcpListener::bind(address).await.unwrap();
    let _connection = listener.accept().await.unwrap();
    std::future::pending::<()>().await;
}

#[simulated]
async fn a_restarted_machine_resets_a_sender_whose_window_is_full() {
    let address = SocketAddr::from((RECEIVER.address(), 7001));
    let serve = move || block_on(hold_a_connection(address));
    let process = call(|kernel| kernel.start_process(RECEIVER, Variables::new(), serve));
    sleep(UNTIL_QUIET).await;
    let mut stream = TcpStream::connect(address).await.unwrap();

    // The data arrives, and its acknowledgements wait until the power cut drops them.
    call(|kernel| kernel.link(RECEIVER, SENDER).cuts = 1);
    let message = vec![0_u8; MESSAGE_BYTES];
    stream.write_all(&message).await.unwrap();
    sleep(UNTIL_QUIET).await;
    call(|kernel| kernel.cut_power(process));
    call(|kernel| kernel.link(RECEIVER, SENDER).cuts = 0);
    sleep(UNTIL_QUIET).await;

    call(|kernel| kernel.start_process(RECEIVER, Variables::new(), || ()));
    let error = stream.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[simulated]
async fn a_restarted_machine_resets_a_connection_whose_handshake_was_unfinished() {
    let address = SocketAddr::from((RECEIVER.address(), 7001));
    let serve = move || block_on(hold_a_connection(address));
    let process = call(|kernel| kernel.start_process(RECEIVER, Variables::new(), serve));
    sleep(UNTIL_QUIET).await;

    // The last packet of the handshake is still on its way when the power fails.
    call(|kernel| kernel.link(SENDER, RECEIVER).latency = Duration::from_millis(100));
    let mut stream = TcpStream::connect(address).await.unwrap();
    call(|kernel| kernel.cut_power(process));
    stream.write_u8(0).await.unwrap();

    call(|kernel| kernel.start_process(RECEIVER, Variables::new(), || ()));
    let error = stream.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}
