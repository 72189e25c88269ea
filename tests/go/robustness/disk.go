package robustness

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"calamus/tests/cluster"
)

const (
	// From Linux's include/uapi/linux/ext4.h: EXT4_IOC_SHUTDOWN, and EXT4_GOING_FLAGS_NOLOGFLUSH.
	ioctlShutdown = 0x8004587d
	withoutFlush  = 2

	loopMajor  = 7
	blockBytes = 4096
	// The images are sparse.
	imageBytes = 2 << 30
)

// A disk is a file system whose power can be cut. It ends with the test.
//
// After the shutdown ioctl, ext4 writes neither its dirty pages nor its journal, so a new mount finds what was synced.
// But the journal of Calamus writes with O_DIRECT. Those writes have reached the loop device, and would survive even
// without a sync. So the device needs a cache that loses them, as a real one has. Its image therefore lies in a second
// ext4, where a write of the device is a dirty page, and a flush of the device is an fsync.
//
// The cut shuts that second file system down. From then on nothing becomes durable, and every sync fails.
type disk struct {
	t *testing.T
	// device holds the image of files.
	device, files fileSystem
}

// requireMounts skips a test unless it runs in a mount namespace of its own.
func requireMounts(t *testing.T) {
	if os.Getenv("PRIVATE_MOUNTS") == "" {
		t.Skip("LEFT OUT: a power cut needs root, loop devices and mkfs.ext4")
	}
}

func newDisk(t *testing.T) *disk {
	home := t.TempDir()
	device := newFileSystem(t, filepath.Join(home, "device.ext4"), filepath.Join(home, "device"), 2*imageBytes)
	files := newFileSystem(t, filepath.Join(device.folder, "files.ext4"), filepath.Join(home, "files"), imageBytes)
	return &disk{t: t, device: device, files: files}
}

func (d *disk) folder() string {
	return d.files.folder
}

// cut may be called on any goroutine.
func (d *disk) cut() error {
	if err := d.device.shutDown(); err != nil {
		return err
	}
	return d.files.shutDown()
}

// restore mounts the disk again after a cut. No process may still use it.
func (d *disk) restore() {
	d.files.unmount()
	d.device.unmount()
	d.device.mount()
	d.files.mount()
}

// A canary is a block that was synced, and then overwritten without a sync. It shows what a cut has lost.
type canary struct {
	t    *testing.T
	path string
}

var (
	syncedBlock   = bytes.Repeat([]byte("s"), blockBytes)
	unsyncedBlock = bytes.Repeat([]byte("u"), blockBytes)
)

// newCanary opens its file with the further flags.
func (d *disk) newCanary(flags int) canary {
	path := filepath.Join(d.folder(), "canary")
	file, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|flags, 0o600)
	check(d.t, err)
	defer file.Close()
	// O_DIRECT needs aligned memory.
	block, err := unix.Mmap(-1, 0, blockBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	check(d.t, err)
	defer unix.Munmap(block)

	copy(block, syncedBlock)
	_, err = file.WriteAt(block, 0)
	check(d.t, err)
	check(d.t, file.Sync())
	copy(block, unsyncedBlock)
	_, err = file.WriteAt(block, 0)
	check(d.t, err)
	return canary{d.t, path}
}

// hasLostItsWrite is false if the kernel happened to write the block out. The test fails if the synced one is lost.
func (c canary) hasLostItsWrite() bool {
	content, err := os.ReadFile(c.path)
	check(c.t, err)
	if !bytes.Equal(content, syncedBlock) && !bytes.Equal(content, unsyncedBlock) {
		c.t.Fatalf("the power cut has lost a synced block of %s", c.path)
	}
	return bytes.Equal(content, syncedBlock)
}

// A fileSystem is an ext4 on a loop device.
type fileSystem struct {
	t             *testing.T
	image, folder string
}

func newFileSystem(t *testing.T, image, folder string, sizeBytes int64) fileSystem {
	f := fileSystem{t, image, folder}
	check(t, os.Mkdir(folder, 0o700))
	check(t, os.WriteFile(image, nil, 0o600))
	check(t, os.Truncate(image, sizeBytes))
	// A new image reads as zeros, so nothing needs to write them.
	check(t, execute("mkfs.ext4", "-q", "-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard", image))
	f.mount()
	t.Cleanup(func() {
		// The unmount then writes nothing.
		if f.shutDown() == nil {
			f.unmount()
		}
	})
	return f
}

// mount takes a loop device, which the unmount frees.
func (f fileSystem) mount() {
	check(f.t, execute("mount", "-t", "ext4", "-o", "loop,noinit_itable", f.image, f.folder))
}

// unmount waits for the kernel, which closes the files of an io_uring or a loop device some time after their owner.
func (f fileSystem) unmount() {
	cluster.Eventually(f.t, f.folder+" is unmounted", func(context.Context) error { return unix.Unmount(f.folder, 0) })
}

func (f fileSystem) shutDown() error {
	root, err := unix.Open(f.folder, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("cannot open %s: %w", f.folder, err)
	}
	defer unix.Close(root)
	// Without the mount, the ioctl would shut down a file system of the machine.
	var own, parent unix.Stat_t
	if err := unix.Fstat(root, &own); err != nil {
		return err
	}
	if err := unix.Stat(filepath.Dir(f.folder), &parent); err != nil {
		return err
	}
	if own.Dev == parent.Dev || unix.Major(own.Dev) != loopMajor {
		return fmt.Errorf("no loop device is mounted at %s", f.folder)
	}
	return unix.IoctlSetPointerInt(root, ioctlShutdown, withoutFlush)
}

func execute(program string, arguments ...string) error {
	if output, err := exec.Command(program, arguments...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s %v: %w: %s", program, arguments, err, output)
	}
	return nil
}
