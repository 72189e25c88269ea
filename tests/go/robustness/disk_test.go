package robustness

import (
	"testing"

	"golang.org/x/sys/unix"
)

func TestPowerCutLosesUnsyncedWrites(t *testing.T) {
	requireMounts(t)
	for name, flags := range map[string]int{"buffered": 0, "direct": unix.O_DIRECT} {
		t.Run(name, func(t *testing.T) {
			disk := newDisk(t)
			for range faultAttempts {
				canary := disk.newCanary(flags)
				check(t, disk.cut())
				disk.restore()
				if canary.hasLostItsWrite() {
					return
				}
			}
			t.Errorf("the write has survived %d cuts", faultAttempts)
		})
	}
}
