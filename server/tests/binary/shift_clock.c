/* Preloaded into a process by clocks.rs. Shifts its wall clock by the seconds that the link
   $CLOCK_SHIFT names, and its monotonic clock by those of the link $CLOCK_AHEAD. Stops its
   monotonic clocks while the file $CLOCK_STOP exists. If $CLOCK_FAST is set, it doubles the rate of
   the monotonic clock, but like a time service not that of the raw one. */
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL
#define LONGEST_SLEEP_MS 100
/* Each reading of a stopped clock adds this much. If two syncs end within a microsecond, openraft
   sleeps before it reports the second, and that sleep would never end. */
#define READING_NS 1000

static long linked_seconds(const char *variable) {
  char seconds[32] = "";
  return readlink(getenv(variable), seconds, sizeof seconds - 1) > 0 ? atol(seconds) : 0;
}

/* Lets a sleeping runtime notice that its clock has moved. Only timers that are due fire. */
int epoll_wait(int epoll, struct epoll_event *events, int count, int timeout_ms) {
  if (timeout_ms > LONGEST_SLEEP_MS)
    timeout_ms = LONGEST_SLEEP_MS;
  return epoll_pwait(epoll, events, count, timeout_ms, NULL);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
  static long long stopped[2];
  int is_raw = clock == CLOCK_MONOTONIC_RAW;
  int error = syscall(SYS_clock_gettime, clock, now);
  if (clock == CLOCK_REALTIME)
    now->tv_sec += linked_seconds("CLOCK_SHIFT");
  if ((clock == CLOCK_MONOTONIC || is_raw) && access(getenv("CLOCK_STOP"), F_OK) == 0) {
    long long *stopped_ns = &stopped[is_raw];
    /* Another thread may have returned a later time than the first reading. */
    syscall(SYS_clock_gettime, clock, now);
    long long real_ns = now->tv_sec * SECOND_NS + now->tv_nsec;
    __sync_val_compare_and_swap(stopped_ns, 0, real_ns);
    long long read_ns = __sync_fetch_and_add(stopped_ns, READING_NS);
    /* The clock must not go back when it resumes. */
    if (read_ns < real_ns)
      *now = (struct timespec){read_ns / SECOND_NS, read_ns % SECOND_NS};
  }
  if (clock == CLOCK_MONOTONIC && getenv("CLOCK_FAST")) {
    long long fast_ns = 2 * (now->tv_sec * SECOND_NS + now->tv_nsec);
    *now = (struct timespec){fast_ns / SECOND_NS, fast_ns % SECOND_NS};
  }
  if (clock == CLOCK_MONOTONIC)
    now->tv_sec += linked_seconds("CLOCK_AHEAD");
  return error;
}
