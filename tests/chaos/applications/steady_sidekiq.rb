# A steady flow of Sidekiq jobs, as steady_flow.py describes it. It needs a BACKLOG.
# Usage: sidekiq -r ./steady_sidekiq.rb for a worker, or ruby steady_sidekiq.rb for a producer
require "sidekiq"

if ENV["REDIS_URL"] == "sentinel"
  require "./sidekiq_redis"
else
  Sidekiq.redis = { read_timeout: 90 }
end

def record(name, job) = File.write(name, "#{job}\n", mode: "a")

class SteadyJob
  include Sidekiq::Worker
  DURATIONS_S = ENV["JOB_S"].split.map(&:to_f)

  def perform(job)
    sleep DURATIONS_S[job.split("-").last.to_i % DURATIONS_S.size]
    record("sidekiq.ran", job)
  end
end

if $PROGRAM_NAME == __FILE__
  (0..).each do |number|
    loop do
      if File.exist?("sidekiq.pause")
        File.write("#{ENV["NAME"]}.paused", "")
      elsif File.readlines("sidekiq.sent").size - File.readlines("sidekiq.ran").size <= ENV["BACKLOG"].to_i
        break
      end
      sleep 0.1
    end
    job = "#{Process.pid}-#{number}"
    begin
      SteadyJob.perform_async(job)
      record("sidekiq.sent", job)
    rescue StandardError => error
      warn "ERROR #{error.inspect}"
      record("sidekiq.refused", job)
    end
    sleep ENV["PAUSE_S"].to_f
  end
end
