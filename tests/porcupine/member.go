package main

import (
	"bytes"
	"fmt"
	"path/filepath"
	"sync"
	"sync/atomic"

	"kontiki/tests/porcupine/machine"
)

// member is a node, from its first start until it is removed or its disk is wiped.
type member struct {
	*machine.Machine
	id int
	// Set before a removal, after which a server exits.
	mayExit atomic.Bool
	log     memberLog
}

func (m *member) name() string    { return fmt.Sprint("n", m.id) }
func (m *member) String() string  { return m.name() }
func (m *member) dataDir() string { return filepath.Join(m.Dir(), "data") }

// memberLog collects the output of all of a member's processes.
type memberLog struct {
	mutex sync.Mutex
	text  []byte
}

func (l *memberLog) Write(text []byte) (int, error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.text = append(l.text, text...)
	return len(text), nil
}

func (l *memberLog) bytes() []byte {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.text
}

// logMarks has the lengths that some members' logs had at one time.
type logMarks map[*member]int

func markLogs(members ...*member) logMarks {
	marks := logMarks{}
	for _, m := range members {
		marks[m] = len(m.log.bytes())
	}
	return marks
}

// count returns how often the members have logged a text since.
func (marks logMarks) count(text string) (count int) {
	for m, length := range marks {
		count += bytes.Count(m.log.bytes()[length:], []byte(text))
	}
	return count
}
