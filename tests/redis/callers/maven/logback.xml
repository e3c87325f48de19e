<!-- Standard output is reserved for the caller's answers. -->
<configuration>
  <appender name="stderr" class="ch.qos.logback.core.ConsoleAppender">
    <target>System.err</target>
    <encoder>
      <pattern>%date{HH:mm:ss.SSS} %level %logger{0}: %message%n%exception{1}</pattern>
    </encoder>
  </appender>
  <!-- discovery.py counts the resends in this logger's debug messages. -->
  <logger name="org.redisson.command.RedisExecutor" level="${REDISSON_LOG_LEVEL:-WARN}"/>
  <root level="WARN">
    <appender-ref ref="stderr"/>
  </root>
</configuration>
