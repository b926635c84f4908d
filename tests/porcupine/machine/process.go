package machine

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"
)

// process is the program that runs on a machine.
type process struct {
	command  *exec.Cmd
	isKilled atomic.Bool
	ended    chan struct{}
}

func start(command *exec.Cmd, onExit func(error)) (*process, error) {
	if err := command.Start(); err != nil {
		return nil, err
	}
	p := &process{command: command, ended: make(chan struct{})}
	go func() {
		defer close(p.ended)
		if err := command.Wait(); !p.isKilled.Load() {
			onExit(err)
		}
	}()
	return p, nil
}

func (p *process) signal(signal syscall.Signal) {
	_ = p.command.Process.Signal(signal) // fails only if it has exited, which onExit reports
}

func (p *process) kill() {
	p.isKilled.Store(true)
	p.signal(syscall.SIGKILL)
	<-p.ended
}

// awaitFrozen returns after a SIGSTOP, once no thread can return from the kernel. That holds as soon
// as one has stopped. Waiting for all of them would let every sync in progress complete.
func (p *process) awaitFrozen() {
	for {
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", p.command.Process.Pid))
		for _, thread := range threads {
			if stat, _ := os.ReadFile(thread); bytes.Contains(stat, []byte(") T ")) {
				return
			}
		}
		select {
		case <-p.ended:
			return
		case <-time.After(50 * time.Microsecond):
		}
	}
}
