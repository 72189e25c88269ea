//! A thread of a simulated process, as a coroutine on the one real thread, the *carrier*.
//!
//! A coroutine has a stack of its own, but would share the carrier's thread-local variables. tokio
//! and `parking_lot` keep their state in those. So each fiber borrows the variables of a *donor*: a
//! real thread that only sleeps, until the program exits. To resume a fiber, the carrier points its
//! thread pointer at the donor's variables.
//!
//! The compiler assumes that the thread pointer never changes within a function. Each function here
//! that changes it therefore touches no thread-local variable, and calls its work through
//! [`run_apart`].
//!
//! The destructors of a fiber's thread-local variables never run.

use std::arch::asm;
use std::cell::{Cell, UnsafeCell};
use std::ffi::c_void;
use std::mem::ManuallyDrop;
use std::ptr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

/// Unoptimised futures are large. Only the pages in use take memory.
const STACK_BYTES: usize = 8 << 20;
/// A donor's stack also holds the thread-local variables.
const DONOR_STACK_BYTES: usize = 256 << 10;

/// The carrier's own thread pointer.
static CARRIER: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Set only among the variables of a fiber.
    static YIELDER: Cell<*const Yielder<(), ()>> = const { Cell::new(ptr::null()) };
}

pub struct Fiber {
    /// Never dropped: that would unwind the stack, and a killed process runs no destructors.
    coroutine: ManuallyDrop<Coroutine<(), (), ()>>,
    thread_pointer: usize,
    /// The donor's handle, which is also what `pthread_self` returns in the fiber.
    pub handle: libc::pthread_t,
}

impl Fiber {
    /// Creates a fiber that runs `work` once it is resumed. Only the carrier may call this.
    ///
    /// # Panics
    /// If the system has no stack or thread to spare.
    pub fn new(work: impl FnOnce() + 'static) -> Fiber {
        CARRIER.store(thread_pointer(), Ordering::Relaxed);
        let stack = DefaultStack::new(STACK_BYTES).expect("there is address space for a stack");
        let coroutine = Coroutine::with_stack(stack, |yielder: &Yielder<(), ()>, ()| {
            YIELDER.set(yielder);
            work();
        });
        let (handle, thread_pointer) = start_donor();
        Fiber {
            coroutine: ManuallyDrop::new(coroutine),
            thread_pointer,
            handle,
        }
    }

    /// Runs the fiber until it calls [`suspend`] or ends. Returns whether it has ended.
    pub fn resume(&mut self) -> bool {
        let mut has_ended = false;
        with_thread_pointer(self.thread_pointer, &mut || {
            has_ended = self.coroutine.resume(()) == CoroutineResult::Return(());
        });
        has_ended
    }
}

/// Whether the caller is a fiber, and not inside [`as_carrier`].
pub fn is_fiber() -> bool {
    !YIELDER.get().is_null()
}

/// Returns to the carrier, until it resumes the calling fiber.
///
/// # Panics
/// If the caller is not a fiber.
pub fn suspend() {
    // SAFETY: the yielder lives on the fiber's own stack for as long as the fiber runs.
    let yielder = unsafe { YIELDER.get().as_ref() };
    yielder.expect("only a fiber can wait").suspend(());
}

/// Runs `work` with the carrier's thread-local variables. Its calls of the C library are real.
pub fn as_carrier<R>(work: impl FnOnce() -> R) -> R {
    if !is_fiber() {
        return work();
    }
    let mut work = Some(work);
    let mut result = None;
    with_thread_pointer(CARRIER.load(Ordering::Relaxed), &mut || {
        result = work.take().map(|work| work());
    });
    result.expect("the work has run")
}

#[inline(never)]
fn with_thread_pointer(other: usize, work: &mut dyn FnMut()) {
    let own = thread_pointer();
    // SAFETY: `other` belongs to the carrier or to a donor. Neither ever exits, and no other real
    // thread uses their variables. A panic is caught, or ends the program, before it gets here.
    unsafe { set_thread_pointer(other) };
    run_apart(std::hint::black_box(work));
    // SAFETY: this restores the caller's own pointer.
    unsafe { set_thread_pointer(own) };
}

/// Keeps the addresses of thread-local variables from being computed outside of `work`.
#[inline(never)]
fn run_apart(work: &mut dyn FnMut()) {
    work();
}

/// Starts a thread that sleeps for ever. Returns its handle and its thread pointer.
fn start_donor() -> (libc::pthread_t, usize) {
    /// Where a donor reports its thread pointer.
    struct Report {
        thread_pointer: AtomicUsize,
        is_made: UnsafeCell<libc::sem_t>,
    }

    extern "C" fn donor(report: *mut c_void) -> *mut c_void {
        // SAFETY: the set is initialised before its use. With all signals blocked, `pause` never
        // returns, so this thread never touches the variables that it lends. The report lives until
        // its semaphore is posted.
        unsafe {
            let mut all = std::mem::zeroed();
            libc::sigfillset(&raw mut all);
            libc::pthread_sigmask(libc::SIG_BLOCK, &raw const all, ptr::null_mut());
            let report = report.cast::<Report>();
            (*report)
                .thread_pointer
                .store(thread_pointer(), Ordering::Release);
            libc::sem_post((*report).is_made.get());
            loop {
                libc::pause();
            }
        }
    }

    let mut handle = 0;
    // SAFETY: the semaphore and the attributes are initialised before their use, and this function
    // waits until the donor has made its report.
    unsafe {
        let report = Report {
            thread_pointer: AtomicUsize::new(0),
            is_made: std::mem::zeroed(),
        };
        libc::sem_init(report.is_made.get(), 0, 0);
        let mut attributes = std::mem::zeroed();
        libc::pthread_attr_init(&raw mut attributes);
        libc::pthread_attr_setstacksize(&raw mut attributes, DONOR_STACK_BYTES);
        let argument = ptr::from_ref(&report).cast_mut().cast();
        let error = libc::pthread_create(&raw mut handle, &raw const attributes, donor, argument);
        assert_eq!(error, 0, "the system refuses to start a thread");
        // A signal may interrupt the wait.
        while libc::sem_wait(report.is_made.get()) != 0 {}
        (handle, report.thread_pointer.load(Ordering::Acquire))
    }
}

fn thread_pointer() -> usize {
    let pointer;
    // SAFETY: on x86-64, the first word of a thread's control block holds the block's address.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        asm!("mov {}, fs:0", out(reg) pointer, options(nostack, preserves_flags));
    }
    // SAFETY: any program may read this register.
    #[cfg(target_arch = "aarch64")]
    unsafe {
        asm!("mrs {}, tpidr_el0", out(reg) pointer, options(nostack, preserves_flags));
    }
    pointer
}

/// # Safety
/// `pointer` must be that of a thread which exists, and which does not use its variables meanwhile.
#[cfg(target_arch = "x86_64")]
unsafe fn set_thread_pointer(pointer: usize) {
    /// The bit of `AT_HWCAP2` by which Linux, since 5.9, allows `wrfsbase`.
    const FSGSBASE: libc::c_ulong = 1 << 1;
    const ARCH_SET_FS: usize = 0x1002;
    // SAFETY: the call only reads what the kernel has told the program.
    static CAPABILITIES: LazyLock<libc::c_ulong> =
        LazyLock::new(|| unsafe { libc::getauxval(libc::AT_HWCAP2) });

    // SAFETY: the caller vouches for the pointer, and the instruction runs only where it is allowed.
    unsafe {
        if *CAPABILITIES & FSGSBASE != 0 {
            asm!("wrfsbase {}", in(reg) pointer, options(nostack, preserves_flags));
        } else {
            asm!(
                "syscall",
                inlateout("rax") libc::SYS_arch_prctl => _,
                in("rdi") ARCH_SET_FS,
                in("rsi") pointer,
                lateout("rcx") _,
                lateout("r11") _,
                options(nostack),
            );
        }
    }
}

/// # Safety
/// `pointer` must be that of a thread which exists, and which does not use its variables meanwhile.
#[cfg(target_arch = "aarch64")]
unsafe fn set_thread_pointer(pointer: usize) {
    // SAFETY: the caller vouches for the pointer.
    unsafe { asm!("msr tpidr_el0, {}", in(reg) pointer, options(nostack, preserves_flags)) };
}
