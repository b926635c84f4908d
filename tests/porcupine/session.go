package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
)

// session is a client's session with one group. See "Messages" in docs/library/remote-clients.md.
type session struct {
	group int
	// id is nil until the session is opened, and after it has expired.
	id       *uint64
	sequence uint64
}

// callResponse has at most one field set.
type callResponse struct {
	Opened *struct {
		Session       uint64
		FirstSequence uint64 `json:"first_sequence"`
	}
	Applied              json.RawMessage
	Unavailable, Unknown *string
	Expired              *struct {
		MayHaveApplied bool `json:"may_have_applied"`
	}
}

func (s *session) call(ctx context.Context, m *member, request any) (response callResponse, err error) {
	var raw json.RawMessage
	if err = call(ctx, m, s.group, "/kontiki/call", request, &raw); err == nil {
		err = decode(raw, &response)
	}
	switch {
	case err != nil || response.Opened != nil || response.Applied != nil:
		return response, err
	case response.Expired != nil:
		s.id = nil
		if response.Expired.MayHaveApplied {
			return response, fmt.Errorf("%s", raw)
		}
		return response, fmt.Errorf("%w: %s", errRejected, raw)
	case response.Unavailable != nil:
		return response, fmt.Errorf("%w: %s", errRejected, raw)
	case response.Unknown != nil:
		return response, fmt.Errorf("%s", raw)
	}
	return response, fmt.Errorf("%w: %s", errUnexpected, raw)
}

// open makes sure that there is a session.
func (s *session) open(ctx context.Context, m *member) error {
	if s.id != nil {
		return nil
	}
	response, err := s.call(ctx, m, "open")
	if err == nil && response.Opened == nil {
		err = fmt.Errorf("%w: a session was not opened", errUnexpected)
	}
	if err == nil {
		s.id, s.sequence = &response.Opened.Session, response.Opened.FirstSequence
	}
	return err
}

// prepare numbers a write in the open session. The result can be called repeatedly, on any member.
func (s *session) prepare(codec commands, w write) writeAttempt {
	request := object{"execute": object{
		"session": *s.id, "sequence": s.sequence, "lowest_unanswered": s.sequence,
		"version": 1, "command": codec.encodeWrite(w),
	}}
	s.sequence++
	return func(ctx context.Context, m *member) (string, error) {
		response, err := s.call(ctx, m, request)
		if err == nil && response.Applied == nil {
			err = errors.Join(errUnexpected, errors.New("a write has opened a session"))
		}
		if err != nil {
			return "", err
		}
		return codec.decodePrevious(response.Applied)
	}
}
