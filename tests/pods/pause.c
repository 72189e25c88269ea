// Process 1 of a pod's sandbox.
#include <signal.h>
#include <unistd.h>

int main() {
    signal(SIGTERM, _exit);
    for (;;) pause();
}
