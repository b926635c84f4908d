// Package machine provides computers that can be partitioned and can lose power. Each has its own
// network namespace, and an ext4 file system on its own loop device. It needs root.
package machine

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

const sandboxVariable = "KONTIKI_PORCUPINE_SANDBOX"

// EnterSandbox runs this program again in new network, mount and PID namespaces, and exits with its
// status. It returns only inside them. The machines can then reach nothing else, and the kernel
// removes their processes, mounts and loop devices however the program ends.
func EnterSandbox() error {
	if os.Getpid() == 1 && os.Getenv(sandboxVariable) != "" {
		return errors.Join(
			unix.Mount("proc", "/proc", "proc", 0, ""),
			unix.Mount("tmpfs", "/run", "tmpfs", 0, ""), // for namespaces and mount points
			createBridge(),
		)
	}
	runtime.LockOSThread() // Pdeathsig is sent when the parent's thread ends
	inner := exec.Command("/proc/self/exe", os.Args[1:]...)
	inner.Env = append(os.Environ(), sandboxVariable+"=1")
	inner.Stdout, inner.Stderr = os.Stdout, os.Stderr
	inner.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:   unix.CLONE_NEWNET | unix.CLONE_NEWPID,
		Unshareflags: unix.CLONE_NEWNS, // this also makes all mounts private
		Pdeathsig:    unix.SIGKILL,
	}
	if err := inner.Start(); err != nil {
		return fmt.Errorf("cannot create namespaces, which needs root: %w", err)
	}
	if err := inner.Wait(); err != nil {
		os.Exit(max(1, inner.ProcessState.ExitCode()))
	}
	os.Exit(0)
	return nil
}

// run executes a program, and returns its output as part of any error.
func run(input string, words ...string) error {
	command := exec.Command(words[0], words[1:]...)
	command.Stdin = strings.NewReader(input)
	if output, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s %q: %w: %s", strings.Join(words, " "), input, err, output)
	}
	return nil
}
