package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"regexp"
	"sync"
)

// These are parts of the nodes' logs.
const (
	snapshotReceived  = "snapshot received"
	snapshotInstalled = "snapshot installed"
	// From preload/syncs.c.
	segmentReused    = "segment reused"
	segmentShortened = "removed segment shortened"
)

var (
	// The library's format, and the server's.
	errorLine = regexp.MustCompile(`(?m)^\S+ +ERROR .*|^.*"level":"error".*`)

	// A machine here can return within a second of a power loss. Its peers reject it for that long.
	expectedError = regexp.MustCompile(`another process is already connected`)

	errLogged = errors.New("a member has logged an error")
)

// memberLog collects the output of all of a member's processes, in memory and in a file.
type memberLog struct {
	mutex sync.Mutex
	text  []byte
	file  *os.File
}

func (l *memberLog) Write(text []byte) (int, error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.text = append(l.text, text...)
	return l.file.Write(text)
}

func (l *memberLog) bytes() []byte {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.text
}

// checkLogs fails if a member has logged an error. One that finds its data missing or corrupt logs
// that and repairs itself from its peers, so the clients would never notice the lost write.
func checkLogs(members []*member) error {
	for _, m := range members {
		for _, line := range errorLine.FindAll(m.log.bytes(), -1) {
			if !expectedError.Match(line) {
				return fmt.Errorf("%w: %v: %.300s", errLogged, m, line)
			}
		}
	}
	return nil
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
