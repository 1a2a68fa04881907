-- The polls of workers, and who is woken for a job.

-- Wakes the idle worker whose row expires first, so that all take turns. Returns false without one.
CREATE OR REPLACE FUNCTION distributed_lock.wake_worker(queue text)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
  woken text := (SELECT (array_agg(key ORDER BY until))[1] FROM expiring_value
    WHERE kind = 'idle ' || queue AND until > clock_timestamp());
BEGIN
  DELETE FROM expiring_value WHERE kind = 'idle ' || queue AND key = woken;
  PERFORM notify('job ' || woken) WHERE FOUND;
  RETURN FOUND;
END $$;

-- Announces a job that is due. Workers that do not sign on as idle hear of it if no other does.
CREATE OR REPLACE FUNCTION distributed_lock.announce_due(queue text)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM notify('jobs ' || queue) WHERE NOT wake_worker(queue);
END $$;

-- Returns when there may be a job to lease, or NULL if waiting alone brings none.
CREATE OR REPLACE FUNCTION distributed_lock.next_job_at(queue text, clock timestamptz)
RETURNS timestamptz LANGUAGE plpgsql AS $$
BEGIN
  RETURN least(
    (SELECT clock FROM job WHERE namespace = queue AND is_new AND is_free(tableoid, ctid, xmax)
      ORDER BY first_due_at LIMIT 1),
    (SELECT state_at FROM job WHERE namespace = queue AND state = 'scheduled'
      AND is_free(tableoid, ctid, xmax) ORDER BY state_at LIMIT 1),
    (SELECT ready_at FROM job WHERE namespace = queue AND ready_at IS NOT NULL
      AND is_free(tableoid, ctid, xmax) ORDER BY ready_at LIMIT 1),
    (SELECT state_at FROM job WHERE namespace = queue AND state = 'running'
      AND (state_at > clock OR may_expire(id, token)) ORDER BY state_at LIMIT 1));
END $$;

-- Answers a worker's poll. If the worker has slots left, it counts as idle for `idle_ms`.
CREATE OR REPLACE FUNCTION distributed_lock.poll_jobs(request jsonb, queue text, clock timestamptz)
RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  next_at timestamptz := next_job_at(queue, clock);
  idle_for interval := from_ms((request->>'idle_ms')::bigint);
  reply jsonb := '{"leased": [], "dead": [], "unsupported": []}';
BEGIN
  -- Most polls find nothing. A running job matters, because this poll may be a resent one.
  IF next_at <= clock OR EXISTS (SELECT FROM job WHERE namespace = queue AND state = 'running')
    OR EXISTS (SELECT FROM job WHERE namespace = queue AND state = 'unsupported')
  THEN
    reply := lease_jobs(request, queue, clock);
    next_at := next_job_at(queue, clock);
  END IF;
  IF idle_for IS NULL OR jsonb_array_length(reply->'leased') = jsonb_array_length(request->'tokens') THEN
    DELETE FROM expiring_value WHERE kind = 'idle ' || queue AND key = request->>'worker_id';
  ELSIF NOT EXISTS (SELECT FROM expiring_value WHERE kind = 'idle ' || queue
    AND key = request->>'worker_id' AND until > clock_timestamp() + idle_for / 2)
  THEN
    PERFORM set_value('idle ' || queue, request->>'worker_id', '', idle_for);
  END IF;
  IF next_at <= clock_timestamp() THEN
    PERFORM wake_worker(queue);
  END IF;
  RETURN reply || jsonb_build_object('next_ms', to_ms(next_at - clock + '999 us'));
END $$;

-- Records that a worker has stopped. It may have been woken for a job just before.
CREATE OR REPLACE FUNCTION distributed_lock.sign_off(queue text, worker_id text, clock timestamptz)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  DELETE FROM expiring_value WHERE kind = 'idle ' || queue AND key = worker_id;
  PERFORM announce_due(queue) WHERE next_job_at(queue, clock) <= clock;
END $$;

