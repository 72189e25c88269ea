//! The driver of the Rust client. `tests/conformance/README.md` has its protocol.

mod calls;
mod closure;
mod layers;
mod replies;
mod requests;
mod txn;

use calls::Driver;

/// This thread blocks on the input. The client's background work runs on the worker.
#[tokio::main(worker_threads = 1)]
async fn main() {
    let mut driver = Driver::default();
    while let Some(call) = requests::read() {
        replies::write(&driver.call(call).await);
    }
}
