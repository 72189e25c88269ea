/* Preloaded into a node by clocks.rs. Shifts its wall clock by the seconds that the link
   $CLOCK_SHIFT names, and stops its monotonic clock while the file $CLOCK_STOP exists. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL

int clock_gettime(clockid_t clock, struct timespec *now) {
  static long long stopped_ns;
  int error = syscall(SYS_clock_gettime, clock, now);
  char seconds[32] = "";
  if (clock == CLOCK_REALTIME && readlink(getenv("CLOCK_SHIFT"), seconds, sizeof seconds - 1) > 0)
    now->tv_sec += atol(seconds);
  if (clock == CLOCK_MONOTONIC && access(getenv("CLOCK_STOP"), F_OK) == 0) {
    /* Another thread may have returned a later time than the first reading. */
    syscall(SYS_clock_gettime, clock, now);
    __sync_val_compare_and_swap(&stopped_ns, 0, now->tv_sec * SECOND_NS + now->tv_nsec);
    *now = (struct timespec){stopped_ns / SECOND_NS, stopped_ns % SECOND_NS};
  }
  return error;
}
