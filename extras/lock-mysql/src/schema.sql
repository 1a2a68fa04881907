-- Times are microseconds since 1970, by the server's clock.

-- A released lock has no token. Its row stays for a while, to keep its fencing token.
CREATE TABLE IF NOT EXISTS distributed_lock_locks (
  name VARBINARY(2048) PRIMARY KEY,
  token LONGBLOB,
  fence BIGINT NOT NULL,
  expires BIGINT NOT NULL
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;

-- Cached results, and the last runs of schedules.
CREATE TABLE IF NOT EXISTS distributed_lock_values (
  name VARBINARY(2048) PRIMARY KEY,
  value LONGBLOB NOT NULL,
  expires BIGINT NOT NULL,
  INDEX (expires)
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;

-- One row. `least_fence` is larger than the fencing token of every deleted lock.
CREATE TABLE IF NOT EXISTS distributed_lock_state (
  id INT PRIMARY KEY,
  version INT NOT NULL,
  oldest_client INT NOT NULL,
  least_fence BIGINT NOT NULL
) ENGINE = InnoDB;

INSERT IGNORE INTO distributed_lock_state (id, version, oldest_client, least_fence) VALUES (1, 1, 1, 0);
