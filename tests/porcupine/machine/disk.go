package machine

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

const (
	// The image is sparse. With less than 4 GiB free, a node would free removed files at once.
	diskBytes = 8 << 30

	ext4Shutdown    = 0x8004587d // EXT4_IOC_SHUTDOWN
	withoutLogFlush = 2          // EXT4_GOING_FLAGS_NOLOGFLUSH

	// Keeps ext4 from making anything durable that the program has not synced.
	mountOptions = "noauto_da_alloc,commit=600,noinit_itable"
)

var errForeignDevice = errors.New("refusing to shut down a file system that is not on this disk's loop device")

// disk is an ext4 file system in an image file.
type disk struct {
	image string
	// The kernel detaches the device once this file is closed and nothing is mounted.
	device     *os.File
	mountPoint string
}

func createDisk(image, mountPoint string) (*disk, error) {
	file, err := os.OpenFile(image, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	if err := errors.Join(file.Truncate(diskBytes), os.MkdirAll(mountPoint, 0o700)); err != nil {
		return nil, err
	}
	if err := run("", "mkfs.ext4", "-q", "-m", "0", "-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard", image); err != nil {
		return nil, err
	}
	device, err := attach(file)
	if err != nil {
		return nil, fmt.Errorf("cannot attach a loop device: %w", err)
	}
	return &disk{image, device, mountPoint}, nil
}

func attach(image *os.File) (*os.File, error) {
	control, err := os.Open("/dev/loop-control")
	if err != nil {
		return nil, err
	}
	defer control.Close()
	for {
		number, err := unix.IoctlRetInt(int(control.Fd()), unix.LOOP_CTL_GET_FREE)
		if err != nil {
			return nil, err
		}
		device, err := os.OpenFile(fmt.Sprint("/dev/loop", number), os.O_RDWR, 0)
		if err != nil {
			return nil, err
		}
		config := unix.LoopConfig{Fd: uint32(image.Fd()), Info: unix.LoopInfo64{Flags: unix.LO_FLAGS_AUTOCLEAR}}
		if err = unix.IoctlLoopConfigure(int(device.Fd()), &config); err == nil {
			return device, nil
		}
		device.Close()
		if !errors.Is(err, unix.EBUSY) { // another program has taken it meanwhile
			return nil, err
		}
	}
}

func (d *disk) mount() error {
	return os.NewSyscallError("mount", unix.Mount(d.device.Name(), d.mountPoint, "ext4", unix.MS_NOATIME, mountOptions))
}

func (d *disk) unmount() error { return os.NewSyscallError("umount", unix.Unmount(d.mountPoint, 0)) }

// powerSwitch is a descriptor that was verified to be on one of this package's disks. On any other
// file system, `flip` would take down the real machine.
type powerSwitch struct{ root *os.File }

func (d *disk) openSwitch() (powerSwitch, error) {
	root, err := os.Open(d.mountPoint)
	if err != nil {
		return powerSwitch{}, err
	}
	if err := d.verifyContains(root); err != nil {
		return powerSwitch{}, errors.Join(err, root.Close())
	}
	return powerSwitch{root}, nil
}

// flip stops all writes to the device. Whatever is only in the page cache or in an uncommitted
// journal transaction is lost. The file system is unusable until it is mounted again.
func (s powerSwitch) flip() error {
	err := unix.IoctlSetPointerInt(int(s.root.Fd()), ext4Shutdown, withoutLogFlush)
	return errors.Join(os.NewSyscallError("EXT4_IOC_SHUTDOWN", err), s.root.Close())
}

// verifyContains succeeds if the descriptor is on this disk's device, and the device on its image.
func (d *disk) verifyContains(file *os.File) error {
	var opened, device, image unix.Stat_t
	loop, err := unix.IoctlLoopGetStatus64(int(d.device.Fd()))
	err = errors.Join(err, unix.Fstat(int(file.Fd()), &opened), unix.Fstat(int(d.device.Fd()), &device), unix.Stat(d.image, &image))
	if err != nil {
		return err
	}
	if opened.Dev != device.Rdev || loop.Device != image.Dev || loop.Inode != image.Ino {
		return fmt.Errorf("%s: %w", file.Name(), errForeignDevice)
	}
	return nil
}
