package tollkeeper.servlet;

import jakarta.servlet.ServletOutputStream;
import jakarta.servlet.WriteListener;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpServletResponseWrapper;
import java.io.IOException;
import java.io.PrintWriter;
import java.io.Writer;
import java.nio.charset.Charset;
import java.util.List;
import tollkeeper.Admission;

/**
 * A response that reports its status. The status can change until the response is committed, but
 * must be reported before the caller sees it. This class therefore reports just before each
 * operation that commits the response.
 */
class ReportingResponse extends HttpServletResponseWrapper {
  private final List<Admission> admissions;
  private final boolean defersErrors;
  private int deferredError;
  private long contentLength = Long.MAX_VALUE;
  private long writtenBytes;
  private ServletOutputStream stream;
  private PrintWriter writer;

  /**
   * Wraps a response. The list may still grow. With defersErrors, this response reports nothing
   * after an error, because an error page may set another status.
   */
  ReportingResponse(
      HttpServletResponse response, List<Admission> admissions, boolean defersErrors) {
    super(response);
    this.admissions = admissions;
    this.defersErrors = defersErrors;
  }

  @Override
  public void setHeader(String name, String value) {
    beforeHeader(name, value);
    super.setHeader(name, value);
  }

  @Override
  public void addHeader(String name, String value) {
    beforeHeader(name, value);
    super.addHeader(name, value);
  }

  @Override
  public void setIntHeader(String name, int value) {
    setHeader(name, Integer.toString(value));
  }

  @Override
  public void addIntHeader(String name, int value) {
    addHeader(name, Integer.toString(value));
  }

  @Override
  public void setContentLength(int length) {
    setContentLengthLong(length);
  }

  @Override
  public void setContentLengthLong(long length) {
    beforeContentLength(length);
    super.setContentLengthLong(length);
  }

  @Override
  public void sendError(int status) throws IOException {
    recordError(status);
    super.sendError(status);
  }

  @Override
  public void sendError(int status, String message) throws IOException {
    recordError(status);
    super.sendError(status, message);
  }

  @Override
  public void sendRedirect(String location) throws IOException {
    report(SC_FOUND);
    super.sendRedirect(location);
  }

  @Override
  public void sendRedirect(String location, int status) throws IOException {
    sendRedirect(location, status, true);
  }

  @Override
  public void sendRedirect(String location, boolean clearBuffer) throws IOException {
    sendRedirect(location, SC_FOUND, clearBuffer);
  }

  @Override
  public void sendRedirect(String location, int status, boolean clearBuffer) throws IOException {
    report(status);
    super.sendRedirect(location, status, clearBuffer);
  }

  @Override
  public void flushBuffer() throws IOException {
    beforeCommit();
    super.flushBuffer();
  }

  @Override
  public void resetBuffer() {
    super.resetBuffer();
    writtenBytes = 0;
  }

  @Override
  public void reset() {
    super.reset();
    writtenBytes = 0;
    contentLength = Long.MAX_VALUE;
    stream = null;
    writer = null;
  }

  @Override
  public ServletOutputStream getOutputStream() throws IOException {
    ServletOutputStream target = super.getOutputStream();
    if (stream == null) {
      stream = awaitsReport() ? new ObservedStream(target) : target;
    }
    return stream;
  }

  @Override
  public PrintWriter getWriter() throws IOException {
    PrintWriter target = super.getWriter();
    if (writer == null) {
      writer = awaitsReport() ? observe(target) : target;
    }
    return writer;
  }

  void report(int status) {
    if (deferredError == 0) {
      admissions.forEach(admission -> admission.report(status));
    }
  }

  void recordError(int status) {
    if (defersErrors) {
      deferredError = status;
    } else {
      report(status);
    }
  }

  /** Returns the status of the error that an error page may replace, or 0. */
  int deferredError() {
    return deferredError;
  }

  boolean hasUnreportedError() {
    return deferredError != 0 && awaitsReport();
  }

  /** Reports the status of a deferred error, unless an error page has reported its own. */
  void reportDeferredError() {
    if (deferredError != 0) {
      admissions.forEach(admission -> admission.report(deferredError));
    }
  }

  private boolean awaitsReport() {
    return admissions.stream().anyMatch(Admission::awaitsReport);
  }

  private void beforeHeader(String name, String value) {
    if ("Content-Length".equalsIgnoreCase(name) && value != null && value.matches("\\d{1,18}")) {
      beforeContentLength(Long.parseLong(value));
    }
  }

  private void beforeContentLength(long length) {
    contentLength = length < 0 ? Long.MAX_VALUE : length;
    beforeWrite(0);
  }

  private void beforeWrite(long bytes) {
    writtenBytes += bytes;
    if (writtenBytes > 0 && writtenBytes >= Math.min(contentLength, getBufferSize())) {
      beforeCommit();
    }
  }

  private void beforeCommit() {
    report(getStatus());
  }

  private PrintWriter observe(PrintWriter target) {
    return new PrintWriter(new ObservedWriter(target, Charset.forName(getCharacterEncoding()))) {
      @Override
      public boolean checkError() {
        beforeCommit();
        return target.checkError();
      }
    };
  }

  private final class ObservedStream extends ServletOutputStream {
    private final ServletOutputStream target;

    ObservedStream(ServletOutputStream target) {
      this.target = target;
    }

    @Override
    public void write(int value) throws IOException {
      beforeWrite(1);
      target.write(value);
    }

    @Override
    public void write(byte[] bytes, int offset, int length) throws IOException {
      beforeWrite(length);
      target.write(bytes, offset, length);
    }

    /** Delegates, because containers encode the text with the response's charset. */
    @Override
    public void print(String text) throws IOException {
      beforeWrite(String.valueOf(text).getBytes(getCharacterEncoding()).length);
      target.print(text);
    }

    @Override
    public void flush() throws IOException {
      beforeCommit();
      target.flush();
    }

    @Override
    public void close() throws IOException {
      beforeCommit();
      target.close();
    }

    @Override
    public boolean isReady() {
      return target.isReady();
    }

    @Override
    public void setWriteListener(WriteListener listener) {
      target.setWriteListener(listener);
    }
  }

  private final class ObservedWriter extends Writer {
    private final PrintWriter target;
    private final Charset charset;

    ObservedWriter(PrintWriter target, Charset charset) {
      this.target = target;
      this.charset = charset;
    }

    @Override
    public void write(char[] text, int offset, int length) {
      if (awaitsReport()) {
        beforeWrite(new String(text, offset, length).getBytes(charset).length);
      }
      target.write(text, offset, length);
    }

    @Override
    public void flush() {
      beforeCommit();
      target.flush();
    }

    @Override
    public void close() {
      beforeCommit();
      target.close();
    }
  }
}
