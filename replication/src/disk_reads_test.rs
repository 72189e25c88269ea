use futures::FutureExt;

use crate::disk_reads::blocking;

#[tokio::test]
async fn a_panic_on_the_blocking_thread_reaches_the_caller() {
    let caller = tokio::spawn(blocking::<()>(|| panic!("a planted fault")));
    let panic = caller.await.unwrap_err().into_panic();
    assert_eq!(panic.downcast_ref::<&str>(), Some(&"a planted fault"));
}

#[test]
fn a_runtime_that_shuts_down_causes_no_panic() {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let handle = runtime.unwrap().handle().clone();
    let _entered = handle.enter();
    assert_eq!(blocking(|| 1).now_or_never(), None);
}
