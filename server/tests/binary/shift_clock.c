/* Preloaded into a node: shifts its wall clock by the seconds that the link $CLOCK_SHIFT names. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
  int error = syscall(SYS_clock_gettime, clock, now);
  char seconds[32] = "";
  if (clock == CLOCK_REALTIME && readlink(getenv("CLOCK_SHIFT"), seconds, sizeof seconds - 1) > 0)
    now->tv_sec += atol(seconds);
  return error;
}
